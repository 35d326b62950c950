"""What a row of a list of people may say: a record's values, checked and made the same however they were written."""

from __future__ import annotations

import itertools
import json
import math
import re
import sys
import unicodedata
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

from magicid.clips.prompts import PEOPLE, TOKEN
from magicid.errors import ManifestError
from magicid.people.lists.columns import COLUMNS, OVERRIDE_PREFIX, UNSEEN
from magicid.people.lists.consent import GRANTED, declared_status, is_missing
from magicid.people.lists.dates import MONTHS, readings
from magicid.people.lists.photo_paths import listed, locate, short, split_photos

LONGEST_TEXT = 1000  # characters, of an owner, a consent and a caption
LONGEST_OVERRIDE = 10_000  # characters

_ID = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}", re.IGNORECASE | re.ASCII)
_CLASS_WORD = re.compile(r"[^\W\d_][\w' -]{0,39}")
_SPACE = re.compile(r"[\x00-\x1f\x7f\xa0]+")  # line ends, tabs and no-break spaces within a name
_UNPRINTED = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|[\x00-\x08\x0e-\x1f\x7f]")  # colours of a terminal, NULs
_WHOLE = re.compile(r"([+-]?\d+)[.,]0{1,2}")  # as tables write numbers beside empty cells; 1.000 may be a thousand
_EXPONENT = re.compile(r"(\d)(?:[.,](\d+))?E\+?(\d\d?)", re.IGNORECASE)  # Excel's 1.2E+01
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}(?:[.,]\d{3})+(?:[.,]\d+)?")  # 1.500 may be 1500
_COMMA = re.compile(r"^([+-]?\d+),(\d+)$")  # a decimal one
_MONTH = "|".join(MONTHS)
_DATE = re.compile(rf"\d\d?\.?[ -](?:{_MONTH})\.?|(?=(?-i:[A-Z]))(?:{_MONTH})-(?:3[2-9]|[4-9]\d|00)", re.IGNORECASE)
_EXACT = 15  # digits that a spreadsheet keeps of a number
_SAYS_WHO = re.compile(rf"{re.escape(TOKEN)}|\b({'|'.join(PEOPLE)})\b", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class ManifestRow:
    """One person as the manifest names them; `photos` are full locations, `overrides` dotted recipe keys -> TOML.

    `captions` describe the photos in their order, with an empty text for a photo without one, or the list is empty.
    `consent_status` is the cell in lower case, which may be invalid, and `consent` is the reference to the evidence.
    """

    id: str
    photos: list[str]
    owner: str = "default"
    class_word: str = "person"
    consent: str | None = None
    priority: int = 0
    overrides: dict[str, str] = field(default_factory=dict)
    deadline: float | None = None  # Unix seconds
    captions: list[str] = field(default_factory=list)
    consent_status: str | None = None

    def declared_status(self, *, required: bool) -> str:
        """Return `granted`, `withdrawn` or `unconfirmed`. `required` says whether a grant needs a reference."""
        return declared_status(self.consent_status, self.consent, required=required)

    @property
    def denies_consent(self) -> bool:
        """Whether the consent cells hold something other than a grant. Empty cells do not deny consent."""
        return self.declared_status(required=False) != GRANTED


def read_row(record: dict[str, Any], base: str | None) -> ManifestRow:
    """A record of known columns as a row, its values checked.

    Args:
        base: the folder that photos are relative to; None: they are locations as they stand.

    Raises:
        ManifestError: names the column and its value.
    """
    identity = _identity(record)
    if UNSEEN in record:
        raise ManifestError(f"the row {record[UNSEEN]}", "show it as the others to take the person, or remove it")
    # Ｗｏｍａｎ comes from Japanese keyboards.
    class_word = unicodedata.normalize("NFKC", _text(record, "class_word") or "person")
    if not _CLASS_WORD.fullmatch(class_word):
        raise ManifestError(f"class_word {short(class_word)} is not a word", 'use a noun such as "person" or "woman"')
    photos = record["photos"] if base is None else [locate(photo, base) for photo in split_photos(record.get("photos"))]
    row = ManifestRow(
        id=identity,
        photos=photos,
        owner=sys.intern(_text(record, "owner") or "default"),  # one object for all its people
        class_word=sys.intern(class_word),
        consent=_consent(record, "consent"),
        consent_status=_consent_status(record),
        priority=_priority(record),
        deadline=_deadline(record),
        overrides=_overrides(record),
        captions=_captions(record.get("captions"), len(photos)),
    )
    try:  # JSON can spell half a character (a lone surrogate), which no table can hold
        texts = [row.owner, row.consent or "", *row.photos, *row.captions, *row.overrides, *row.overrides.values()]
        "".join(texts).encode()
    except UnicodeEncodeError as error:
        problem = f"a text of {identity!r} is not Unicode: {error.reason}"
        raise ManifestError(problem, "write it in whole letters") from error
    return row


def read_refusal(record: dict[str, Any]) -> ManifestRow | None:
    """Return a row without photos if an otherwise unusable record denies consent, and None if it does not.

    Raises:
        ManifestError: The record has no valid id.
    """
    text = _consent(record, "consent")
    row = ManifestRow("", [], consent=text and _encodable(text), consent_status=_consent_status(record))
    return replace(row, id=_identity(record)) if row.denies_consent else None


def record(row: ManifestRow) -> dict[str, Any]:
    """The row as one of a JSON-lines manifest; columns without a value are left out."""
    columns = {name: value for name, value in asdict(row).items() if value not in (None, [], {})}
    if row.deadline is not None:
        columns["deadline"] = datetime.fromtimestamp(row.deadline, UTC).isoformat()
    return columns


def _text(record: dict[str, Any], column: str) -> str | None:
    """A cell as text, as CSV would have it: numbers and dates may name an owner or a form. None where it is blank."""
    value = record.get(column)
    if isinstance(value, str):
        if not value.isascii() or not value.isprintable():
            value = _SPACE.sub(" ", unicodedata.normalize("NFC", value))
    elif isinstance(value, float | Decimal):
        value = "" if math.isnan(value) else str(int(value) if math.isfinite(value) and value == int(value) else value)
    elif isinstance(value, datetime):
        value = str(value.date() if value.time() == datetime.min.time() else value)
    elif isinstance(value, bool) or not isinstance(value, int | date | None):
        raise ManifestError(f"{column} {short(value)} is neither text nor a number", "write it as text")
    return _limited(column, "" if value is None else str(value).strip()) or None


def _limited(name: str, text: str, most: int = LONGEST_TEXT) -> str:
    """The text. Raises ManifestError: it has more characters than it may."""
    if len(text) > most:
        raise ManifestError(f"{name} has more than {most} characters", "write a shorter one")
    return text


def _encodable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _consent_status(record: dict[str, Any]) -> str | None:
    text = _consent(record, "consent_status") or ""
    return None if is_missing(text) else _encodable(text).lower()


def _consent(record: dict[str, Any], column: str) -> str | None:
    """Return a consent cell as text. This includes a database's booleans and the bits that MySQL writes for them."""
    value = record.get(column)
    if value in ("\0", "\1"):
        value = value == "\1"
    is_text = isinstance(value, str | int | float | date | None) and not isinstance(value, bool)
    return _text(record, column) if is_text else _limited(column, str(value))


def _identity(record: dict[str, Any]) -> str:
    given, found = record.get("id"), _text(record, "id")
    if found is None:
        raise ManifestError("it has no id", "give each person one, in every row of theirs")
    if isinstance(given, float) and abs(given) >= 10**_EXACT:
        problem = f"id {found} is a number whose last digits a spreadsheet has lost"
        raise ManifestError(problem, "format the column as text")
    if isinstance(given, date) or _DATE.fullmatch(found):  # of MARCH1 and SEP2
        raise ManifestError(f"id {found} is a date that a spreadsheet has made of it", "format the column as text")
    if number := _WHOLE.fullmatch(found):
        found = number[1]
    if _ID.fullmatch(found):
        return found
    if _EXPONENT.fullmatch(found):
        raise ManifestError(f"id {found} is a number that a spreadsheet has shortened", "format the column as text")
    letters = unicodedata.normalize("NFKD", found.replace("ß", "ss")).encode("ascii", "ignore").decode()
    near = re.sub(r"[^A-Za-z0-9_]+", "-", letters).strip("-_")[:63]
    action = "use 1 to 63 letters, digits, - and _, a letter or digit first"
    if "/" in found:
        action += "; people's folders lie directly in the folder that is named"
    elif near:
        action += f", such as {near!r}"
    raise ManifestError(f"id {short(given)} cannot be used", action)


def _captions(value: Any, photos: int) -> list[str]:
    """As many captions as photos, empty for a photo that has none; or no captions at all."""
    if value is None or value == "" or value == []:
        return []
    if isinstance(value, str):
        value = _split_captions(value, photos)
    if not isinstance(value, list) or not all(isinstance(caption, str | None) for caption in value):
        raise ManifestError(f"captions {short(value)} is not a list of texts", 'list them; in CSV separated by ";"')
    if len(value) != photos:
        raise ManifestError(
            f"there are {len(value)} captions of {photos} photos",
            'write one for each, "" for none; where a caption holds ";", write all as ["...", "..."]',
        )
    captions = [_UNPRINTED.sub("", caption or "").replace("\xa0", " ").strip() for caption in value]
    return [_limited(f"the caption {caption[:24]!r}...", caption) for caption in captions]


def _split_captions(text: str, photos: int) -> list[Any]:
    """The captions in one cell: a list as Python or JSON writes it, a line each, or parted by ";"."""
    if (found := listed(text.strip())) is not None:
        return found
    lines, parts = text.strip().splitlines(), text.split(";")
    within = any(
        part.startswith(" ") and part.strip() and _SAYS_WHO.search(before) and not _SAYS_WHO.search(part)
        for before, part in itertools.pairwise(parts)
    )
    if photos == 1 or (len(lines) == photos and (within or len(parts) != photos)):
        return lines if len(lines) == photos else [text]
    if within or len(lines) == photos:
        problem = f"captions {short(text)} may be {len(parts)} captions, or have a ';' within one"
        raise ManifestError(problem, 'write them as ["...", "..."], or each in a line')
    return parts


def _priority(record: dict[str, Any]) -> int:
    """A whole number that a table's 64-bit column can hold; 0 where there is none."""
    text = _text(record, "priority") or "0"
    if whole := _WHOLE.fullmatch(text):
        text = whole[1]
    elif (shown := _EXPONENT.fullmatch(text)) and len(shown[2] or "") >= int(shown[3]):  # no digit is hidden
        text = f"{float(text.replace(',', '.')):.15g}"
    try:
        number = int(text)
    except ValueError as error:
        problem = f"priority {short(record['priority'])} is not a whole number"
        raise ManifestError(problem, "write one, such as 10") from error
    if not -(2**63) <= number < 2**63:
        raise ManifestError(f"priority {text[:24]}... has too many digits", "write a smaller one, such as 10")
    return number


def _deadline(record: dict[str, Any]) -> float | None:
    """Unix seconds of a time as people write it; without a zone it is UTC. None where there is none."""
    value, text = record.get("deadline"), _text(record, "deadline")
    if text is None:
        return None
    try:
        found = [value if isinstance(value, datetime) else datetime.fromisoformat(text)]
    except ValueError:
        found = readings(text)
    if len(found) > 1:
        days = " or ".join(f"{day.day} {day:%B %Y}" for day in found)
        raise ManifestError(f"deadline {short(value)} is {days}", f"write the one that is meant: {found[0]:%Y-%m-%d}")
    if not found:
        raise ManifestError(f"deadline {short(value)} is not a time", "write it like 2027-01-31T18:00:00+00:00")
    return (found[0] if found[0].tzinfo else found[0].replace(tzinfo=UTC)).timestamp()


def _overrides(record: dict[str, Any]) -> dict[str, str]:
    given = record.get("overrides") or {}
    if isinstance(given, str):
        try:
            given = json.loads(given)
        except (ValueError, RecursionError) as error:
            raise ManifestError(f"overrides {short(given)} is not JSON: {error}", 'write {"hpo.beta": 500}') from error
    if not isinstance(given, dict):
        raise ManifestError(f"overrides {short(given)} is not a mapping", 'write {"hpo.beta": 500}')
    columns = {key.removeprefix(OVERRIDE_PREFIX): value for key, value in record.items() if key not in COLUMNS}
    # JSON numbers, booleans and lists are TOML as they stand; text stays text and is parsed with the recipe.
    overrides = {}
    for key, value in {**given, **columns}.items():
        if value is not None:
            try:
                text = value if isinstance(value, str) else json.dumps(value)
            except (TypeError, ValueError, RecursionError) as error:
                raise ManifestError(
                    f"the override {key!r} cannot be used: {error}", "write a number or a text"
                ) from error
            if isinstance(value, str) and _THOUSANDS.fullmatch(value):
                problem = f"the override {key!r} {text!r} may be a number of thousands, or have decimals"
                raise ManifestError(problem, "write it like 1500 or 1.5")
            overrides[str(key)] = _limited(f"the override {key!r}", _COMMA.sub(r"\1.\2", text), LONGEST_OVERRIDE)
    return overrides
