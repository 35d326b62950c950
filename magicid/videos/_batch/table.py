"""Reads a table of video requests or a file of prompts, with the manifest's readers."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from magicid import storage
from magicid.errors import ManifestError
from magicid.people.lists._prompt_lines import normalized, prompt_lines
from magicid.people.lists.columns import STROKE, STRUCK_ROW, UNSEEN, Columns, plain_name
from magicid.people.lists.limits import check_bytes
from magicid.people.lists.tables import is_table, parse_table
from magicid.utils._strangers import is_stranger
from magicid.videos._generation.checker import OPTIONS

MAX_VIDEOS = 200_000  # The driver holds all rows in memory.

_NAMES = {
    **{name: name for name in OPTIONS},
    **dict.fromkeys(["person", "people", "persons"], "person"),
    **dict.fromkeys(["prompt", "prompts"], "prompt"),
    **dict.fromkeys(["file", "file_name", "filename"], "file"),
}
_NUMBERED_PERSON = re.compile(r"person[_.]?\d+")
_NOT_COPIED = re.compile(r"|Unnamed: \d+|__index_level_\d+__")
_HIDDEN = "(hidden) "  # `Columns.hide` puts it before a header.
_RESULT_COLUMNS = frozenset({"status", "versions", "verified", "likeness", "sha256", "problem", "compute_seconds"})
_MIN_RESULT_COLUMNS = 5  # A team's own table may well have a few of these names.
_BETWEEN_PEOPLE = re.compile(r"[,;+&|\n]| and ")
# The keys under which a parsed record holds the cells of its other columns.
_FURTHER = "further columns"
_HIDDEN_CELLS = "hidden columns"


@dataclass(frozen=True, slots=True)
class Row:
    """One requested video, as its file gives it.

    Attributes:
        line: The line in a text file or sheet, or else the record's number.
        people: `ID` or `ID@VERSION` from left to right, with None for a stranger.
        options: The cells of the endpoint's options that are not blank.
        columns: The further cells, by their headers.
        problem: Why the row could not be read.
        uncopied: The cells of the hidden columns and of the options, which only placeholders use.
    """

    line: int
    people: Sequence[str | None]
    prompt: str
    file: str = ""
    options: Mapping[str, str] = field(default_factory=dict)
    columns: Mapping[str, str | None] = field(default_factory=dict)
    problem: str = ""
    uncopied: Mapping[str, str | None] = field(default_factory=dict)

    @property
    def cells(self) -> dict[str, str | None]:
        """The values that a placeholder can name, by header."""
        return {**self.uncopied, **self.columns, "person": "+".join(self.identity_ids)}

    @property
    def identity_ids(self) -> list[str]:
        """The named people without their versions."""
        return [name.partition("@")[0] for name in self.people if name]


def read_requests(location: str) -> list[Row]:
    """Read a table in which each row names its people. Raises ManifestError or StorageError."""
    return _parse_rows(_read_file(location), _RequestColumns(storage.public_name(location)))


def read_prompts(location: str) -> list[Row]:
    """Read a text file or a table of prompts, as rows without people. Raises ManifestError or StorageError."""
    content = _read_file(location)
    columns = _PromptColumns(storage.public_name(location))
    lines = prompt_lines(content, columns)
    rows = _parse_rows(content, columns) if lines is None else [Row(line, (), prompt) for line, prompt in lines]
    if any(row.people for row in rows):
        raise ManifestError(f"{columns.shown} names people", "give it as --requests, or remove that column")
    _check_count(len(rows), columns.shown)
    return rows


def expand_prompts(prompts: Sequence[Row], people: Sequence[str]) -> list[Row]:
    """Give each person every prompt. A named file goes into the person's folder. Raises ManifestError."""
    _check_count(len(prompts) * len(people), f"a batch of {len(prompts):,} prompts for {len(people):,} people")
    return [
        replace(row, people=(person,), file=row.file and f"{person}/{row.file}") for person in people for row in prompts
    ]


def column_name(header: str) -> str:
    """Return a name that is equal for all spellings of a header."""
    plain = plain_name(header)
    return _NAMES.get(plain, plain)


class _RequestColumns(Columns):
    """The columns of a table of requests. Unknown columns are kept as text."""

    names = ()
    row_noun = "video"
    needed: tuple[str, ...] = ("prompt", "person")
    help = "a table of requests needs the columns `person` and `prompt`; give prompts for everyone as --prompts"
    _reads_unknown_columns = True
    _keeps_overlong_rows = True

    def known(self, given: str) -> str | None:
        return _known_column(given)

    def hide(self, given: str) -> str:
        return given if self.known(given) else super().hide(given)

    def record(self, cells: Iterable[tuple[str, Any]]) -> dict[str, Any]:
        """Sort a row's (header, value) pairs into people, known options, hidden cells and further cells.

        If the row must not be used, for example because it is struck through, the key `UNSEEN` holds the reason.
        """
        options = []
        people = []
        is_struck = False
        person_header = ""
        further: dict[str, str | None] = {}
        hidden = {}
        for given, value in cells:
            name = self.known(given)
            self._header_names[given] = name
            if name == "person":
                if not given.rstrip()[-1].isdigit():  # Only numbered columns list several people.
                    if person_header:
                        problem = f"{self.shown} names people in both {person_header!r} and {given!r}"
                        raise ManifestError(problem, "rename one, or number them as `person 1` and `person 2`")
                    person_header = given
                people += _parse_people(value)
                is_struck |= STROKE in _cell_text(value)
            elif name:
                options.append((given, value))
            elif given.startswith(_HIDDEN):
                hidden[_cell_text(given.removeprefix(_HIDDEN))] = _cell_text(value)
            else:
                _add_further_cell(further, _cell_text(given), value)
        self._reject_results_table(further)

        record = super().record(options) | {"person": people, _FURTHER: further, _HIDDEN_CELLS: hidden}
        for given, value in options:  # The base class blanks a formula's error, which would select the default.
            if record[str(self.known(given))] is None and str(value).startswith(("#", "Err:")):
                record[UNSEEN] = f"has {value} in the column {given} — correct the formula"
        return record | {UNSEEN: STRUCK_ROW} if is_struck else record

    def _reject_results_table(self, further: dict[str, str | None]) -> None:
        if len(_RESULT_COLUMNS & further.keys()) >= _MIN_RESULT_COLUMNS:
            problem = f"{self.shown} holds the results of a batch, in which `seconds` and `file` have other meanings"
            raise ManifestError(problem, "edit the original table of requests, and repeat the command with that table")

    def log_ignored(self) -> None:
        """Log nothing, because each row reports its own problem."""


class _PromptColumns(_RequestColumns):
    """The columns of a table of prompts for everyone."""

    needed = ("prompt",)
    help = "a table of prompts needs the column `prompt`"


def _add_further_cell(further: dict[str, str | None], header: str, value: Any) -> None:
    """Add a cell under a unique header, unless its column has no name or is an index that pandas wrote."""
    if _NOT_COPIED.fullmatch(header):
        return
    while header in further:
        header += "_"
    further[header] = _cell_text(value) or None


@lru_cache(maxsize=1024)
def _known_column(header: str) -> str | None:
    plain = plain_name(header)
    return "person" if _NUMBERED_PERSON.fullmatch(plain) else _NAMES.get(plain)


def _read_file(location: str) -> bytes:
    is_table(location)  # This raises the error for an archive or an unsupported document.
    check_bytes(storage.file_size(location), storage.public_name(location))
    return storage.read_bytes(location)


def _parse_rows(content: bytes, columns: Columns) -> list[Row]:
    rows = []
    for number, record in parse_table(content, columns):
        rows.append(_row_from_record(columns._line or number, record))
        if len(rows) > MAX_VIDEOS:
            break
    _check_count(len(rows), columns.shown)
    return rows


def _check_count(videos: int, source: str) -> None:
    if not videos:
        raise ManifestError(f"{source} asks for no video", "add one row for each video")
    if videos > MAX_VIDEOS:
        action = "split it, and give each part its own --out"
        raise ManifestError(f"{source} asks for more than {MAX_VIDEOS:,} videos", action)


def _row_from_record(line: int, record: Mapping[str, Any]) -> Row:
    problem = f"the row {record[UNSEEN]}" if UNSEEN in record else ""
    if isinstance(record.get("prompt"), list | dict):
        problem = "the prompt is not a text — write one prompt per row"
    option_cells = {name: _cell_text(record[name]) for name in OPTIONS if name in record}
    options = {name: _normalize_option(name, text) for name, text in option_cells.items() if text}
    prompt = normalized(_cell_text(record.get("prompt")))
    uncopied = record[_HIDDEN_CELLS] | {name: options.get(name) for name in option_cells}
    return Row(
        line, record["person"], prompt, _cell_text(record.get("file")), options, record[_FURTHER], problem, uncopied
    )


def _parse_people(cell: Any) -> list[str | None]:
    """Return the entries of a list, of a text such as `ada; bruno`, or of a list that was saved as text."""
    if isinstance(cell, list):
        return [name for entry in cell for name in ([None] if entry is None else _parse_people(entry))]
    text = unicodedata.normalize("NFKC", _cell_text(cell)).replace(STROKE, "")
    nulls = ("null", "None") if text.startswith("[") else ()
    names = filter(None, (normalized(part).strip("[]'\" ") for part in _BETWEEN_PEOPLE.split(text)))
    return [None if is_stranger(name) or name in nulls else name for name in names]


def _normalize_option(name: str, text: str) -> str:
    """Return an option as the endpoint spells it, for cells such as `Fast`, `832 x 480` and `2,5`."""
    if name == "negative_prompt":
        return text
    text = "".join(unicodedata.normalize("NFKC", text).lower().split()).replace("\N{MULTIPLICATION SIGN}", "x")
    return re.sub(r"^(\d+),(\d\d?)$", r"\1.\2", text)  # Three digits after a comma could be thousands.


def _cell_text(cell: Any) -> str:
    """Return a cell as valid Unicode text. Workbooks store whole numbers as floats, and pandas blanks as NaN."""
    if cell is None or cell != cell:
        return ""
    if isinstance(cell, float) and cell.is_integer():
        cell = int(cell)
    elif isinstance(cell, list | dict):
        cell = json.dumps(cell, ensure_ascii=False, default=str)
    encoded = cell if isinstance(cell, bytes) else str(cell).encode(errors="replace")
    return encoded.decode(errors="replace").strip()
