"""Finds the subject of an English caption by its position, without a parser."""

from __future__ import annotations

import re
from collections.abc import Sequence

from magicid.people.captioning.person_words import OTHER_PEOPLE, PERSON

_DETERMINER = r"(?:an?|the|this|one|another|her|his|their|its)"
_PREPOSITION = (
    r"(?:of|in|on|at|by|to|for|from|with|without|near|next|beside|before|behind|under|below|beneath|above|over|"
    r"against|inside|outside|between|among|amid|opposite|alongside|around|toward|past|during|like|as)"
)
_PICTURE = r"(?:image|photo|photograph|picture|portrait|selfie|close-?up|headshot|shot|video|clip|scene)"
# A single final "s" marks a verb or a plural, which ends the words that can describe a noun.
_MODIFIER = rf"(?!(?:{_DETERMINER}|{_PREPOSITION}|and|or|while|who|that|[\w-]*[^\Wsu]s),? )[\w-]+,? "
_BEFORE_NOUN = rf"(?:{_DETERMINER} )?(?:{_MODIFIER}){{0,4}}?"
_INTRODUCTION = (
    rf"(?:(?:{_PREPOSITION}|\w+ing|seated|dressed) [^,.]*, )??"  # "In a kitchen, "
    rf"(?:(?:this|there|it) is |{_BEFORE_NOUN}{_PICTURE} (?:is(?: of)?|shows|depicts|features|captures) )?"
    rf"(?:{_BEFORE_NOUN}{_PICTURE} of (?![^,.]*\bhangs\b))?"
)


def find_subject(caption: str, nouns: Sequence[str]) -> tuple[int, int] | None:
    """Return the start and end of the subject's noun if it is one of `nouns`, and None otherwise or if in doubt.

    The subject is the first noun phrase after an introduction such as "The photo shows". If the caption only lists a
    thing and a person, as in "a desk, and a man", the person is the subject.
    """
    phrase = rf"{_BEFORE_NOUN}(?P<noun>{'|'.join(map(re.escape, nouns))})(?![\w'\u2019-])"
    if match := re.match(_INTRODUCTION + phrase, caption, re.IGNORECASE):
        return match.span("noun")
    match = re.fullmatch(rf"(?P<thing>{_BEFORE_NOUN}{_MODIFIER})(?<=, )and {phrase}", caption, re.IGNORECASE)
    if match and not (PERSON.search(match["thing"]) or OTHER_PEOPLE.search(match["thing"])):
        return match.span("noun")
    return None
