"""Read the consent that a manifest row declares.

The column `consent_status` holds the decision, and `consent` holds the reference to its evidence. For manifests without
a status, the decision is inferred from the reference: only a plain yes or a recognised reference grants consent. Do not
add words or patterns to this free-text parser. If it does not accept a text, the manifest should set `consent_status`
instead.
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
    """Return whether a consent cell is a clear withdrawal: it is struck out or explicitly says no.

    Text such as "pending", and text that the parser does not recognise, is not a clear withdrawal.
    """
    decided = _AWAITED.sub(" ", _normalize(text))
    return _is_struck(text) or (says_no(text) and (decided == _normalize(text) or says_no(decided)))


def _without_locations(text: str) -> str:
    """Remove URLs and file names from a consent text.

    If a file name contains spaces, only its last word is removed, because the other words could be a sentence.
    """
    return _FILE.sub(" ", _LOCATION.sub(" ", text))


def _is_struck(text: str) -> bool:
    return _STRUCK.search(unicodedata.normalize("NFD", text)) is not None


def is_refusal(text: str) -> bool:
    """Return whether a cell holds text other than a grant, such as "no", "ask her" or "form-17, withdrawn"."""
    return not is_missing(text) and not is_agreement(text)


def says_no(text: str) -> bool:
    """Return whether a cell plainly says no, as opposed to holding text that the parser does not recognise."""
    plain = _normalize(text.strip(_SURROUNDING))
    return is_refusal(text) and (plain in _NO or _NEGATION.search(plain) is not None)


def is_missing(text: str) -> bool:
    """Return whether a cell is empty or holds a placeholder such as "-", "n/a" or "null"."""
    return text.strip(" \t\r\n\xa0-–—.").casefold() in _EMPTY


@functools.lru_cache(maxsize=10_000)  # Many rows hold the same text.
def is_agreement(text: str) -> bool:
    """Return whether a cell holds only a plain yes or a reference to evidence, such as "form 17, signed 3 May"."""
    if _is_struck(text):
        return False
    cleaned = _drop_categories(("Cf", "Sk"), unicodedata.normalize("NFKC", text.replace("№", "#").replace("’", "'")))
    cleaned = _LOCATION.sub(_replace_location, _TICK.sub(" yes ", html.unescape(cleaned)))
    cleaned = _FILE.sub(_replace_file_name, _TITLED_FILE.sub(_replace_file_name, cleaned)).strip()
    if cleaned == "1":
        return True
    if _DOUBTFUL.search(cleaned) or _DOUBTFUL.search(cleaned.strip(_SURROUNDING)):
        return False
    plain = _normalize(_CODE.sub(_replace_code, cleaned))
    remainder = _WORDS.sub(lambda word: _REFERENCE if word["yes"] else " ", plain)
    return _REFERENCE in remainder and not remainder.strip(_SEPARATORS)


def _normalize(text: str) -> str:
    """Lower-case the text, remove accents, and turn each run of spaces, underscores and hyphens into one space."""
    letters = unicodedata.normalize("NFKD", text.casefold().translate(_NO_ACCENT))
    return re.sub(r"[\s_-]+", " ", _drop_categories(("Mn",), letters))


def _drop_categories(categories: tuple[str, ...], text: str) -> str:
    """Remove the characters of these Unicode categories. ASCII text is returned unchanged."""
    return text if text.isascii() else "".join(x for x in text if unicodedata.category(x) not in categories)


def _replace_location(match: re.Match[str]) -> str:
    """Replace a matched URL with `_REFERENCE`, the marker for recognised evidence of consent.

    If the URL ends in a file name with a negation, such as `withdrawn.pdf`, that file name is returned instead.
    """
    file = _FILE.fullmatch(re.split("[?#]", match[0])[0].rpartition("/")[2])
    return _replace_file_name(file) if file else _REFERENCE


def _replace_file_name(name: re.Match[str]) -> str:
    """Replace a matched file name with the evidence marker `_REFERENCE`, unless it has a negation like "withdrawn".

    A file name can contain any person's name, so its words are checked against negations instead of the accepted
    vocabulary. A name with spaces must look like a title ("Release Ada Miller.pdf"), not like a sentence.
    """
    words = name[0].rpartition(".")[0].split()
    titled = len(words) == 1 or all(word.istitle() or not word.isalpha() or _WORDS.fullmatch(word) for word in words)
    negation = _NEGATION.search(_normalize(re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name[0])))
    return name[0] if negation or not titled else _REFERENCE


def _replace_code(match: re.Match[str]) -> str:
    """Replace a matched number or code with the evidence marker `_REFERENCE`, unless it is a placeholder value.

    Placeholders are codes whose digits are all zero, and dates that databases write for NULL, such as 1970-01-01. Zero
    is accepted after a prefix such as "form-", because forms may be numbered from 0.
    """
    has_form_prefix = (
        match.string[: match.start()].lower().endswith(("form-", "form_", "release-", "release_", "contract-"))
    )
    return (
        match[0] if _NULL_DATE.match(match[0]) or not (has_form_prefix or re.search("[1-9]", match[0])) else _REFERENCE
    )


def _alternation(words: str) -> str:
    """Build a regular expression that matches any of these comma-separated words, trying longer words first."""
    listed = sorted({_normalize(word.strip()) for word in words.split(",")}, key=len, reverse=True)
    return "|".join(map(re.escape, listed))


_SURROUNDING = " .,;:'\"“”„()[]"  # stripped from a cell, so that "(no)" still means no
_REFERENCE = "\ue000"  # the marker that replaces each recognised reference
_SEPARATORS = f" \t\r\n.,;:!#&=|/()[]'\"“”„«»、。・{_REFERENCE}"  # characters that are allowed between words
_NO_ACCENT = str.maketrans("łøđı", "lodi")  # Unicode does not decompose these letters.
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
_NEGATION = re.compile(
    rf"{_AWAITED.pattern}|\b(?:no(?! \d)|not|non|without|opt out|void|nicht|ohne|sans|sin"
    r"|senza|(?:kein|withdr|revo|refus|declin|reject|deni|disagr|widerr|abgelehn|ablehn|retir|rechaz|rifiut|cancel|expir)\w*)\b"
)
_CODE = re.compile(
    r"(?<![^\W_一-鿿가-힣])(?:(?:(?:no[.°]?|n[.°])\s?#?\s?)?\d+(?:(?:[./:+-]|\s+(?=\d\d?:))\d+)*(?:st|nd|rd|th)?"
    r"|(?:(?:[a-z]{1,2}|(?-i:[A-Z]{3}))[-_/]?)?\d+(?:[./:+_T年月-]\d+)*[a-z日]?"  # NE-2026-17, 2026-01-03T10:12Z, 17a
    r"|(?=[\da-f-]*\d)[\da-f]{4,}(?:-[\da-f]{4,})*|(?=[^\W_]*\d[^\W\d_]+\d)[^\W_]{8,}"  # generated ids
    r")(?![^\W_])",
    re.IGNORECASE,
)
_NULL_DATE = re.compile(r"(?:0000|0001|1899|1900|1970)-\d\d-\d\d")  # dates that databases write for NULL
_DAY = (
    r"(?:\d\d?[./-]\d\d?(?!\d)|\d\d?[./-](?:19|20)\d\d\b|(?:19|20)\d\d(?:[./-](?:0?[1-9]|1[0-2])(?:[./-]\d\d?)?)?(?![\w/-])"
    rf"|\d\d?(?:st|nd|rd|th|\.)?[ -]*(?:{'|'.join(MONTHS)})\b)"
)
_DOUBTFUL = re.compile(
    rf"\bno\b[\W_]*{_DAY}"  # not a number but a "no" with its date
    r"|(?<![0-9a-f]{4})(?<!\.)\.\.|__|!\s*[\w=]"  # truncated text, or a blank to be filled in
    rf"|[\[(][^\w{_REFERENCE}]*[\])]|[:=][^\w{_REFERENCE}]*$|[:=]\s*[,;/]"  # an empty box; a label without a value
    r"|^\W*-\s?\d|^(?:[a-z]{1,2}0?\d|0?[2-9](?:[.,]0+)?|7{2,3}|8{2,3}|9{2,4})$"  # survey codes for "no" or "no answer"
    r"|\bno[\s-]*\d$|[:=]\s*[02-9]$|\d\s+of\s+\d",  # such codes after a label, or "signed 1 of 2"
    re.IGNORECASE,
)
_NEUTRAL_WORDS = ",".join([NAMING, *MONTHS, "pm,utc,gmt"])
_WORDS = re.compile(rf"(?<![^\W_])(?:(?P<yes>{_alternation(AGREEMENTS)})|(?:{_alternation(_NEUTRAL_WORDS)}))(?![^\W_])")
