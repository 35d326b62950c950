"""Validate and normalise the values of a manifest record, and turn it into a `ManifestRow`."""

from __future__ import annotations

import itertools
import math
import re
import sys
import unicodedata
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

from magicid.clips.prompts import PEOPLE, TOKEN
from magicid.errors import ManifestError
from magicid.people.lists._row_values import LONGEST_OVERRIDE as LONGEST_OVERRIDE
from magicid.people.lists._row_values import LONGEST_TEXT, check_length, read_overrides
from magicid.people.lists.columns import CONSENT_COLUMNS, UNSEEN
from magicid.people.lists.consent import GRANTED, WITHDRAWN, declared_status, is_agreement, is_missing
from magicid.people.lists.dates import MONTHS, readings
from magicid.people.lists.photo_paths import locate, parse_list_literal, short, split_photos

DEFAULT_OWNER = "default"
_ID = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}", re.IGNORECASE | re.ASCII)
_CLASS_WORD = re.compile(r"[^\W\d_][\w' -]{0,39}")
_SPACE = re.compile(r"[\x00-\x1f\x7f\xa0]+")  # line ends, tabs and no-break spaces within a name
_CONTROL_CODES = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|[\x00-\x08\x0e-\x1f\x7f]")  # terminal colour codes, NULs
# Tools export the integers of a column with empty cells as 4.0. Three zeros are excluded: 1.000 may mean a thousand.
_WHOLE_NUMBER = re.compile(r"([+-]?\d+)[.,]0{1,2}")
_EXPONENT = re.compile(r"(\d)(?:[.,](\d+))?E\+?(\d\d?)", re.IGNORECASE)  # Excel's 1.2E+01
_MONTH = "|".join(MONTHS)
_DATE = re.compile(rf"\d\d?\.?[ -](?:{_MONTH})\.?|(?=(?-i:[A-Z]))(?:{_MONTH})-(?:3[2-9]|[4-9]\d|00)", re.IGNORECASE)
_SPREADSHEET_DIGITS = 15  # significant digits that a spreadsheet keeps
_MENTIONS_PERSON = re.compile(rf"{re.escape(TOKEN)}|\b({'|'.join(PEOPLE)})\b", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class ManifestRow:
    """One person in an identity manifest.

    Attributes:
        photos: The full locations of the photos.
        consent: The reference to the evidence of consent.
        overrides: The person's recipe overrides. It maps dotted keys, such as `hpo.beta`, to values in TOML syntax.
        captions: One caption per photo, with "" for a photo without one. The list is empty if there are no captions.
        consent_status: The `consent_status` cell in lower case, or None if it is empty. It may hold an invalid status.
        training_revision: Raising this number asks for a further version of the person's adapter.
    """

    id: str
    photos: list[str]
    owner: str = DEFAULT_OWNER
    class_word: str = "person"
    consent: str | None = None
    priority: int = 0
    overrides: dict[str, str] = field(default_factory=dict)
    deadline: float | None = None  # Unix seconds
    captions: list[str] = field(default_factory=list)
    consent_status: str | None = None
    training_revision: int = 1

    def declared_status(self, *, required: bool) -> str:
        """Return `granted`, `withdrawn` or `unconfirmed`. `required` says whether a grant needs a reference."""
        return declared_status(self.consent_status, self.consent, required=required)

    @property
    def denies_consent(self) -> bool:
        """Whether the consent cells hold something other than a grant. Empty cells do not deny consent."""
        return self.declared_status(required=False) != GRANTED


def read_row(record: dict[str, Any], base: str | None) -> ManifestRow:
    """Validate a record whose keys are known column names, and return it as a row.

    Args:
        base: The folder that photo paths are relative to, or None if they are already full locations.

    Raises:
        ManifestError: A value is invalid. The message names the column and the value.
    """
    identity = _identity_id(record)
    if UNSEEN in record:
        raise ManifestError(f"the row {record[UNSEEN]}", "make it a normal row to include the person, or remove it")
    # Japanese keyboards produce full-width letters, such as Ｗｏｍａｎ.
    class_word = unicodedata.normalize("NFKC", _text(record, "class_word") or "person")
    if not _CLASS_WORD.fullmatch(class_word):
        raise ManifestError(f"class_word {short(class_word)} is not a word", 'use a noun such as "person" or "woman"')
    photos = record["photos"] if base is None else [locate(photo, base) for photo in split_photos(record.get("photos"))]
    row = ManifestRow(
        id=identity,
        photos=photos,
        owner=sys.intern(_text(record, "owner") or DEFAULT_OWNER),  # rows of one owner share the string
        class_word=sys.intern(class_word),
        consent=_consent(record, "consent"),
        consent_status=_consent_status(record),
        priority=_whole_number(record, "priority", default=0),
        training_revision=_training_revision(record),
        deadline=_deadline(record),
        overrides=read_overrides(record),
        captions=_captions(record.get("captions"), len(photos)),
    )
    try:  # JSON can encode a lone surrogate, which Parquet tables cannot store.
        texts = [row.owner, row.consent or "", *row.photos, *row.captions, *row.overrides, *row.overrides.values()]
        "".join(texts).encode()
    except UnicodeEncodeError as error:
        problem = f"a text of {identity!r} is not Unicode: {error.reason}"
        raise ManifestError(problem, "remove the invalid characters") from error
    return row


def read_refusal(record: dict[str, Any]) -> ManifestRow | None:
    """Extract a denial of consent from an invalid record, so that errors in other cells cannot hide a withdrawal.

    Return a row with only the id, the owner and the consent cells, or None if the record does not deny consent.

    Raises:
        ManifestError: The record has no valid id.
    """
    # An overlong cell makes the row unusable, but must not hide its withdrawal.
    cells = {name: record.get(name) for name in CONSENT_COLUMNS}
    cut = {
        name: value[:LONGEST_TEXT]
        for name, value in cells.items()
        if isinstance(value, str) and len(value) > LONGEST_TEXT
    }
    text = _consent(cells | cut, "consent")
    row = ManifestRow("", [], consent=text and _encodable(text), consent_status=_consent_status(cells | cut))
    denies = row.declared_status(required=False) == WITHDRAWN if cut else row.denies_consent
    with suppress(ManifestError):
        row = replace(row, owner=_encodable(_text(record, "owner") or DEFAULT_OWNER))
    return replace(row, id=_identity_id(record)) if denies else None


def record(row: ManifestRow) -> dict[str, Any]:
    """Convert a row to a record for a JSON Lines manifest, omitting empty columns."""
    columns = {name: value for name, value in asdict(row).items() if value not in (None, [], {})}
    if row.training_revision == 1:
        del columns["training_revision"]
    if row.deadline is not None:
        columns["deadline"] = datetime.fromtimestamp(row.deadline, UTC).isoformat()
    return columns


def _text(record: dict[str, Any], column: str) -> str | None:
    """Return a cell as text, or None if it is blank.

    Numbers and dates are converted to text, because a name or an id may have been stored as a number or a date.
    """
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
    return check_length(column, "" if value is None else str(value).strip()) or None


def _encodable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _consent_status(record: dict[str, Any]) -> str | None:
    text = _consent(record, "consent_status") or ""
    if is_missing(text) and not text.startswith("#"):  # #N/A is a failed lookup, which must not pass as empty
        return None
    return GRANTED if is_agreement(text) else _encodable(text).lower()  # older manifests may have `yes` or `signed`


def _consent(record: dict[str, Any], column: str) -> str | None:
    """Return a consent cell as text. Booleans, and the 0 and 1 bytes that MySQL exports, become "False" or "True"."""
    value = record.get(column)
    if value in ("\0", "\1"):
        value = value == "\1"
    is_text = isinstance(value, str | int | float | date | None) and not isinstance(value, bool)
    return _text(record, column) if is_text else check_length(column, str(value))


def _identity_id(record: dict[str, Any]) -> str:
    given = record.get("id")
    text = _text(record, "id")
    if text is None:
        raise ManifestError("it has no id", "fill in the id in every row")
    if isinstance(given, float) and abs(given) >= 10**_SPREADSHEET_DIGITS:
        problem = f"id {text} lost its last digits in a spreadsheet"
        raise ManifestError(problem, "format the column as text")
    if isinstance(given, date) or _DATE.fullmatch(text):  # Spreadsheets turn ids such as MARCH1 and SEP2 into dates.
        raise ManifestError(f"id {text} was converted to a date by a spreadsheet", "format the column as text")
    if number := _WHOLE_NUMBER.fullmatch(text):
        text = number[1]
    if _ID.fullmatch(text):
        return text
    if _EXPONENT.fullmatch(text):
        raise ManifestError(f"id {text} was rounded by a spreadsheet", "format the column as text")
    ascii_text = unicodedata.normalize("NFKD", text.replace("ß", "ss")).encode("ascii", "ignore").decode()
    suggestion = re.sub(r"[^A-Za-z0-9_]+", "-", ascii_text).strip("-_")[:63]
    action = "use 1 to 63 letters, digits, - and _, starting with a letter or digit"
    if "/" in text:
        action += "; each person's folder must be directly inside the folder that you pass"
    elif suggestion:
        action += f", such as {suggestion!r}"
    raise ManifestError(f"id {short(given)} cannot be used", action)


def _captions(value: Any, photos: int) -> list[str]:
    """Return one caption per photo, with "" for a photo without one, or [] if the cell is empty."""
    if value is None or value == "" or value == []:
        return []
    if isinstance(value, str):
        value = _split_captions(value, photos)
    if not isinstance(value, list) or not all(isinstance(caption, str | None) for caption in value):
        raise ManifestError(f"captions {short(value)} is not a list of texts", 'list them; in CSV separated by ";"')
    if len(value) != photos:
        raise ManifestError(
            f"there are {len(value)} captions for {photos} photos",
            'write one for each, "" for none; where a caption holds ";", write all as ["...", "..."]',
        )
    captions = [_CONTROL_CODES.sub("", caption or "").replace("\xa0", " ").strip() for caption in value]
    return [check_length(f"the caption {caption[:24]!r}...", caption) for caption in captions]


def _split_captions(text: str, photos: int) -> list[Any]:
    """Split a cell into captions. It may be a Python or JSON list, one caption per line, or separated by ";"."""
    if (items := parse_list_literal(text.strip())) is not None:
        return items
    lines = text.strip().splitlines()
    parts = text.split(";")
    has_inner_semicolon = any(
        part.startswith(" ") and part.strip() and _MENTIONS_PERSON.search(before) and not _MENTIONS_PERSON.search(part)
        for before, part in itertools.pairwise(parts)
    )
    if photos == 1 or (len(lines) == photos and (has_inner_semicolon or len(parts) != photos)):
        return lines if len(lines) == photos else [text]
    if has_inner_semicolon or len(lines) == photos:
        problem = f"captions {short(text)} may be {len(parts)} captions, or have a ';' within one"
        raise ManifestError(problem, 'write them as ["...", "..."], or one per line')
    return parts


def _training_revision(record: dict[str, Any]) -> int:
    revision = _whole_number(record, "training_revision", default=1)
    if revision < 1:
        raise ManifestError(f"training_revision {revision} is below 1", "leave it empty, or count up from 1")
    return revision


def _whole_number(record: dict[str, Any], column: str, default: int) -> int:
    """Return a cell as an integer within the signed 64-bit range, or `default` if the cell is empty."""
    text = _text(record, column) or str(default)
    if whole := _WHOLE_NUMBER.fullmatch(text):
        text = whole[1]
    elif (scientific := _EXPONENT.fullmatch(text)) and len(scientific[2] or "") >= int(scientific[3]):
        # the notation has not dropped any digit
        text = f"{float(text.replace(',', '.')):.15g}"
    try:
        number = int(text)
    except ValueError as error:
        problem = f"{column} {short(record[column])} is not a whole number"
        raise ManifestError(problem, "write one, such as 10") from error
    if not -(2**63) <= number < 2**63:
        raise ManifestError(f"{column} {text[:24]}... has too many digits", "write a smaller one, such as 10")
    return number


def _deadline(record: dict[str, Any]) -> float | None:
    """Return the deadline in Unix seconds, or None if the cell is empty. A time without a zone is UTC."""
    value = record.get("deadline")
    text = _text(record, "deadline")
    if text is None:
        return None
    try:
        times = [value if isinstance(value, datetime) else datetime.fromisoformat(text)]
    except ValueError:
        times = readings(text)
    if len(times) > 1:
        days = " or ".join(f"{day.day} {day:%B %Y}" for day in times)
        action = f"write it as year-month-day, such as {times[0]:%Y-%m-%d}"
        raise ManifestError(f"deadline {short(value)} could be {days}", action)
    if not times:
        raise ManifestError(f"deadline {short(value)} is not a time", "write it like 2027-01-31T18:00:00+00:00")
    return (times[0] if times[0].tzinfo else times[0].replace(tzinfo=UTC)).timestamp()
