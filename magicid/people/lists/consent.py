"""Read the consent that a manifest row declares.

The column `consent_status` holds the decision, and `consent` holds the reference to its evidence. For manifests without
a status, the decision is inferred from the reference: only a plain yes or a recognised reference grants consent. That
parser is frozen. A text that it does not accept needs `consent_status`, not another word or pattern.
"""

from __future__ import annotations

import functools
import html
import re
import unicodedata

from magicid.people.lists.consent_words import AGREEMENTS, NAMING
from magicid.people.lists.dates import MONTHS

GRANTED, WITHDRAWN = "granted", "withdrawn"  # the values of `consent_status`
UNCONFIRMED = "unconfirmed"  # a row that neither grants consent nor plainly withdraws it
ACTION = f"write {GRANTED} or {WITHDRAWN} into the column consent_status, and the reference into the column consent"


def declared_status(status: str | None, reference: str | None, *, required: bool) -> str:
    """Return GRANTED, WITHDRAWN or UNCONFIRMED for the cells `consent_status` and `consent` of a row.

    Args:
        required: Whether a grant needs a reference.
    """
    text = (reference or "").strip()
    if status not in (None, GRANTED):
        return WITHDRAWN if is_plain_withdrawal(status or "") else UNCONFIRMED
    if status == GRANTED:
        # File names and URLs are only evidence. A "no" in words contradicts the status, and the withdrawal wins.
        denies = is_refusal(text) and (_is_struck(text) or says_no(_without_locations(text)))
    else:
        denies = is_refusal(text)
    if denies:
        return WITHDRAWN if is_plain_withdrawal(text) else UNCONFIRMED
    return UNCONFIRMED if required and is_missing(text) else GRANTED


def is_plain_withdrawal(text: str) -> bool:
    """Return whether a cell is struck out or says no, as opposed to a grant that is awaited or not understood."""
    decided = _AWAITED.sub(" ", _plain(text))
    return _is_struck(text) or (says_no(text) and (decided == _plain(text) or says_no(decided)))


def _without_locations(text: str) -> str:
    """Remove URLs and file names. A title with spaces stays, because it cannot be told from a sentence."""
    return _FILE.sub(" ", _LOCATION.sub(" ", text))


def _is_struck(text: str) -> bool:
    return _STRUCK.search(unicodedata.normalize("NFD", text)) is not None


def is_refusal(text: str) -> bool:
    """Whether a cell says something that is no agreement: "no", "ask her", "form-17, withdrawn"."""
    return not is_missing(text) and not is_agreement(text)


def says_no(text: str) -> bool:
    """Whether a refusal is plainly one, and not an agreement in words that are not known here."""
    plain = _plain(text.strip(_AROUND))
    return is_refusal(text) and (plain in _NO or _OPPOSITE.search(plain) is not None)


def is_missing(text: str) -> bool:
    """Whether a cell is empty, or holds what programs and people put into empty ones."""
    return text.strip(" \t\r\n\xa0-–—.").casefold() in _EMPTY


@functools.lru_cache(maxsize=10_000)  # one answer stands for many people
def is_agreement(text: str) -> bool:
    """Whether a cell is a plain yes or a reference, with nothing beside it but its name: "form 17, signed 3 May"."""
    if _is_struck(text):
        return False
    letters = _without(("Cf", "Sk"), unicodedata.normalize("NFKC", text.replace("№", "#").replace("’", "'")))
    letters = _LOCATION.sub(_location, _TICK.sub(" yes ", html.unescape(letters)))
    letters = _FILE.sub(_file, _TITLED_FILE.sub(_file, letters)).strip()
    if letters == "1":
        return True
    if _DOUBTFUL.search(letters) or _DOUBTFUL.search(letters.strip(_AROUND)):
        return False
    plain = _plain(_CODE.sub(_code, letters))
    left = _WORDS.sub(lambda word: _REFERENCE if word["yes"] else " ", plain)
    return _REFERENCE in left and not left.strip(_BESIDE)


def _plain(text: str) -> str:
    """Small letters without accents; underscores, hyphens and repeated spaces are one space."""
    letters = unicodedata.normalize("NFKD", text.casefold().translate(_NO_ACCENT))
    return re.sub(r"[\s_-]+", " ", _without(("Mn",), letters))


def _without(categories: tuple[str, ...], text: str) -> str:
    """The text without the characters of these Unicode categories, of which ASCII has none that matters."""
    return text if text.isascii() else "".join(x for x in text if unicodedata.category(x) not in categories)


def _location(found: re.Match[str]) -> str:
    """A location is a reference, unless the file's name at its end says the opposite."""
    file = _FILE.fullmatch(re.split("[?#]", found[0])[0].rpartition("/")[2])
    return _file(file) if file else _REFERENCE


def _file(name: re.Match[str]) -> str:
    """A file's name may hold anybody's, so here alone it is asked whether a word says the opposite.

    With spaces it must look like a name, "Release Ada Miller.pdf", and not like a sentence about a file.
    """
    words = name[0].rpartition(".")[0].split()
    titled = len(words) == 1 or all(word.istitle() or not word.isalpha() or _WORDS.fullmatch(word) for word in words)
    opposite = _OPPOSITE.search(_plain(re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name[0])))
    return name[0] if opposite or not titled else _REFERENCE


def _code(found: re.Match[str]) -> str:
    """A number or code, unless it only stands for an empty one or a "no"; forms may be counted from 0."""
    counted = found.string[: found.start()].lower().endswith(("form-", "form_", "release-", "release_", "contract-"))
    return found[0] if _NO_DATE.match(found[0]) or not (counted or re.search("[1-9]", found[0])) else _REFERENCE


def _any(words: str) -> str:
    """An expression for any of the words, longer ones first."""
    listed = sorted({_plain(word.strip()) for word in words.split(",")}, key=len, reverse=True)
    return "|".join(map(re.escape, listed))


_AROUND = " .,;:'\"“”„()[]"  # a survey's "no" stays one in brackets
_REFERENCE = "\ue000"  # what is put in its place
_BESIDE = f" \t\r\n.,;:!#&=|/()[]'\"“”„«»、。・{_REFERENCE}"  # what may stand between words
_NO_ACCENT = str.maketrans("łøđı", "lodi")  # letters that Unicode takes for ones of their own
_EMPTY = frozenset(["", "na", "n/a", "n.a", "#n/a", "nan", "nat", "<na>", "null", "nil", "none", "<none>", "\\n"])
_NO = frozenset(
    ["no", "n", "false", "0", "nein", "falsch", "non", "faux", "nee", "niet", "nej", "nei", "nie", "nao", "нет"]
)
_TICK = re.compile(r"[✓✔☑✅🗹👍]|\[[xX]\]")
_STRUCK = re.compile("[\u0335-\u0338\u20d0-\u20f0]")
_LOCATION = re.compile(
    r"\b(?:[a-z][a-z0-9+.-]*://|www\.|synthetic:|urn:|doi:|[\w.-]+\.[a-z]{2,}/)[^\s,;|()<>]+", re.IGNORECASE
)
_ENDING = r"\w\.(?:pdf|docx?|odt|rtf|txt|html?|jpe?g|png|tiff?|heic|webp|eml|msg|zip|xlsx?|p7m|pages)\b"
_FILE = re.compile(rf"[^\s,;()]*{_ENDING}", re.IGNORECASE)
_TITLED_FILE = re.compile(rf"(?:^|(?<=[,;]))[^\n,;()]*{_ENDING}(?=\s*(?:$|[,;(]))", re.IGNORECASE)
_AWAITED = re.compile(r"\b(?:unsigned|blank|template|draft|missing|pending)\b")  # no decision has been made yet
_OPPOSITE = re.compile(
    rf"{_AWAITED.pattern}|\b(?:no(?! \d)|not|non|without|opt out|void|nicht|ohne|sans|sin"
    r"|senza|(?:kein|withdr|revo|refus|declin|reject|deni|disagr|widerr|abgelehn|ablehn|retir|rechaz|rifiut|cancel|expir)\w*)\b"
)
_CODE = re.compile(
    r"(?<![^\W_一-鿿가-힣])(?:(?:(?:no[.°]?|n[.°])\s?#?\s?)?\d+(?:(?:[./:+-]|\s+(?=\d\d?:))\d+)*(?:st|nd|rd|th)?"
    r"|(?:(?:[a-z]{1,2}|(?-i:[A-Z]{3}))[-_/]?)?\d+(?:[./:+_T年月-]\d+)*[a-z日]?"  # NE-2026-17, 2026-01-03T10:12Z, 17a
    r"|(?=[\da-f-]*\d)[\da-f]{4,}(?:-[\da-f]{4,})*|(?=[^\W_]*\d[^\W\d_]+\d)[^\W_]{8,}"  # ids made by programs
    r")(?![^\W_])",
    re.IGNORECASE,
)
_NO_DATE = re.compile(r"(?:0000|0001|1899|1900|1970)-\d\d-\d\d")  # what databases write for none
_DAY = (
    r"(?:\d\d?[./-]\d\d?(?!\d)|\d\d?[./-](?:19|20)\d\d\b|(?:19|20)\d\d(?:[./-](?:0?[1-9]|1[0-2])(?:[./-]\d\d?)?)?(?![\w/-])"
    rf"|\d\d?(?:st|nd|rd|th|\.)?[ -]*(?:{'|'.join(MONTHS)})\b)"
)
_DOUBTFUL = re.compile(
    rf"\bno\b[\W_]*{_DAY}"  # not a number but a "no" with its date
    r"|(?<![0-9a-f]{4})(?<!\.)\.\.|__|!\s*[\w=]"  # broken off; a blank to be filled in
    rf"|[\[(][^\w{_REFERENCE}]*[\])]|[:=][^\w{_REFERENCE}]*$|[:=]\s*[,;/]"  # an empty box; a label without a value
    r"|^\W*-\s?\d|^(?:[a-z]{1,2}0?\d|0?[2-9](?:[.,]0+)?|7{2,3}|8{2,3}|9{2,4})$"  # surveys' "no" and "no answer",
    r"|\bno[\s-]*\d$|[:=]\s*[02-9]$|\d\s+of\s+\d",  # also beside their names; one signature of two
    re.IGNORECASE,
)
_BESIDE_IT = ",".join([NAMING, *MONTHS, "pm,utc,gmt"])
_WORDS = re.compile(rf"(?<![^\W_])(?:(?P<yes>{_any(AGREEMENTS)})|(?:{_any(_BESIDE_IT)}))(?![^\W_])")
