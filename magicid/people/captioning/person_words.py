"""Find the English words with which a text refers to a person, or describes their lasting appearance."""

from __future__ import annotations

import re

from magicid.clips.prompts import PEOPLE, TOKEN


def any_word(patterns: str) -> re.Pattern[str]:
    """Compile space-separated patterns into one that matches any of them as a whole word, in any case."""
    return re.compile(rf"(?<![\w-])(?:{'|'.join(patterns.split())})(?![\w-])", re.IGNORECASE)


PERSON = any_word(" ".join(PEOPLE))  # not "first-person"
FEMALE = any_word("woman girl lady female")
MALE = any_word("man boy gentleman guy male")
SHE = any_word("she her hers herself")
HE = any_word("he him his himself")
OTHER_PEOPLE = any_word(
    "people men women lady gentleman guy child children kid baby toddler friend partner colleague wife husband bride "
    "groom (?:grand)?(?:mother|father|daughter|son) sister brother actor actress president senator minister politician"
)
ANIMALS = any_word("dog puppy cat kitten horse pony bird doll")

_COLOUR = r"(?:black|brown|blue|green|gr[ae]y|hazel|dark|light|white|red|silver)"
_SHAPE = r"(?:big|large|small|thin|thick|full|round|oval|square|narrow|high|bushy|pointed)"
_SUBJECT = rf"(?:{'|'.join(PEOPLE)}|lady|guy|male|female|adult)"
_HAIR = r"(?:long|short|curly|wavy|straight|ginger|auburn|gr[ae]ying|thinning|spiky|\w+-length)"
_TRAITS = {
    "hair": any_word(
        rf"(?:{_COLOUR}|{_HAIR})\s(?:hair(?!\s(?:dryer|salon|brush|clip|band))|curls) \w+[\s-]haired "
        rf"hair\sis\s(?:{_COLOUR}|{_HAIR}) blonde?(?!\swood) brunette redhead bald(?:ing)?(?!\seagle) dreadlocks afro"
    ),
    "beard": any_word(r"beard(?:ed)? mo?ustache goatee stubble(?!\sfield) facial\shair clean-shaven"),
    "eyes": any_word(rf"(?:{_COLOUR}|{_SHAPE})[\s-]eye[sd] eyes\sare\s{_COLOUR}"),
    "skin": any_word(
        rf"(?:{_COLOUR}|pale|fair|olive|tan|tanned)[\s-]skin(?:ned)? skin\stone complexion freckle[sd] wrinkles "
        rf"(?:black|white|asian|african|african.american|indian|hispanic|latin[ao])\s{_SUBJECT} caucasian"
    ),
    "face": any_word(rf"{_SHAPE}\s(?:face|nose|lips|jaw|chin|cheekbones|eyebrows) dimples"),
    "glasses": any_word(
        r"(?<!wine\s)(?<!two\s)(?<!champagne\s)(?<!beer\s)(?<!drinking\s)(?<!empty\s)"
        r"glasses(?!\s(?:of|on\s(?:a|the))\b) eyeglasses spectacles"
    ),
    "age": any_word(
        rf"(?:young|younger|old|older|elderly|teenage)\s{_SUBJECT} middle-aged \d\d?[\s-]years?[\s-]old "
        r"in\s(?:her|his|their)\s(?:(?:early|mid|late).)?(?:\d0s|\w+ties)"
    ),
    "build": any_word(rf"(?:slim|slender|thin|tall|short|muscular|stocky|chubby|overweight)\s(?:{_SUBJECT}|build)"),
}
_ANIMAL_TRAIT = re.compile(rf"{ANIMALS.pattern} with \w+ \w+|\b\w+-(?:haired|eyed) {ANIMALS.pattern}", re.IGNORECASE)


def lasting_traits(text: str) -> list[str]:
    """Return the kinds of lasting traits that a text describes: "hair" for "red hair", but not for "a hair salon"."""
    text = _ANIMAL_TRAIT.sub("", _spaced(text))
    return [kind for kind, pattern in _TRAITS.items() if pattern.search(text)]


def without_traits(text: str) -> str:
    """Remove the words that describe lasting traits. The remaining words need not form a sentence."""
    text = _spaced(text)
    for pattern in _TRAITS.values():
        text = pattern.sub("", text)
    return text


def _spaced(text: str) -> str:
    """Separate the words of tags, such as `long_hair`."""
    return text.replace(TOKEN, "person").replace("_", " ")
