"""Map a manifest's column headers, such as `ID`, ` owner `, `Class word` or `photo 2`, to the known column names."""

from __future__ import annotations

import difflib
import itertools
import logging
import re
from collections.abc import Iterable
from typing import Any

from magicid.errors import ManifestError
from magicid.people.lists._cells import CONSENT_COLUMNS, STROKE, visible_value
from magicid.people.lists.consent import WITHDRAWN

COLUMNS = (
    "id",
    "owner",
    "photos",
    "captions",
    "class_word",
    "consent_status",
    "consent",
    "priority",
    "deadline",
    "overrides",
    "training_revision",
)
OVERRIDE_PREFIX = "recipe."  # a column `recipe.hpo.beta` is one override
NEEDED = ("id", "photos")
UNSEEN = ""  # The record key under which a hidden or struck-out row stores the reason. No column has this name.
HELP = f"the columns are {', '.join(COLUMNS)} and {OVERRIDE_PREFIX}<key>; id and photos are required"

_PHOTO = re.compile(r"photos?([_.]?\d+)?")  # one column for each photo
_INDEX = re.compile(r"|unnamed:_\d+|__index_level_\d+__|level_\d+|index")  # index columns that pandas adds
_TYPO_CUTOFF = 0.8  # A header that is at least this similar to a known column is reported as a misspelling.
_MAX_NAMES_SHOWN = 12  # columns or cells in a message
STRUCK_ROW = "is struck out in the sheet"  # a value of UNSEEN
_log = logging.getLogger(__name__)


class MissingColumn(ManifestError):
    """A table lacks a required column. It may be an unrelated table, or its headers may be in another language."""


class Columns:
    """Maps the headers of one table to known column names, and turns its rows into records.

    Args:
        shown: The table's name in messages.
    """

    # Headers are checked for misspellings of these names. If it is empty, unknown headers are expected.
    names: tuple[str, ...] = COLUMNS
    needed: tuple[str, ...] = NEEDED
    help = HELP
    row_noun = "person"  # what a row describes, for messages
    _reads_unknown_columns = False  # whether `record` also receives a Parquet file's unknown columns
    _keeps_overlong_rows = False  # whether a row with too many cells is marked UNSEEN, instead of rejecting the file

    def __init__(self, shown: str) -> None:
        self.shown = shown
        self.hidden: set[int] = set()  # indices of the sheet's hidden columns
        self._line = 0  # the line on which the latest record ends; 0 in JSON and Parquet
        self._header_names: dict[str, str | None] = {}
        self._ignored_cells: list[str] = []  # descriptions of cell contents that were ignored

    def known(self, given: str) -> str | None:
        """Return the known column that a header stands for, or None."""
        return known_name(given)

    def is_header(self, cells: Iterable[Any]) -> bool:
        """Return whether a row of cells is the table's header, meaning that it contains all required column names."""
        return set(self.needed) <= {self.known(cell) for cell in cells if isinstance(cell, str)}

    def hide(self, given: str) -> str:
        """Return the header to use for a column that is hidden in a spreadsheet.

        The header gets a prefix, so that the column is ignored. The id and consent columns are read even when they are
        hidden, so their headers are returned unchanged.
        """
        return given if self.known(given) in ("id", *CONSENT_COLUMNS) else f"(hidden) {given}"

    def record(self, cells: Iterable[tuple[str, Any]]) -> dict[str, Any]:
        """Convert one row's (header, value) pairs to a dict that is keyed by known column name.

        Struck-out text is dropped, and several photo columns are merged into one list.

        Raises:
            ManifestError: A column is misspelt or appears twice.
        """
        record: dict[str, Any] = {}
        ignored: list[str] = []
        for given, value in cells:
            name = self._header_names[given] if given in self._header_names else self._resolve_header(given)
            if name is None:
                self._check_for_hidden_withdrawal(given, value)
                continue
            value = visible_value(name, value, ignored)
            if name not in record:
                record[name] = value
            elif name != "photos":
                raise ManifestError(f"{self.shown} has the column {name!r} more than once", "keep one of them")
            elif value is not None:
                before = record[name] if record[name] is not None else []
                record[name] = [*(before if isinstance(before, list) else [before]), value]
        row_id = str(record.get(self.needed[0]))
        if STROKE in row_id:
            unstruck = {
                name: value.replace(STROKE, "")
                for name, value in record.items()
                if isinstance(value, str) and name not in CONSENT_COLUMNS
            }
            return {**record, **unstruck, UNSEEN: STRUCK_ROW}
        if len(self._ignored_cells) < _MAX_NAMES_SHOWN:
            self._ignored_cells += [f"{cell} of {row_id}" for cell in ignored]
        return record

    def check(self) -> None:
        """Raise MissingColumn if a required column has not appeared in any row so far."""
        for column in self.needed:
            if self._header_names and not self._has(column):
                problem = f"{self.shown} has no column {column!r}"
                raise MissingColumn(problem, f"it has {_join_names(map(repr, self._header_names))}; {self.help}")

    def log_ignored(self) -> None:
        """Log the columns and cell contents that were ignored. Call it after the last row."""
        unused = [
            given
            for given, name in self._header_names.items()
            if name is None and not _INDEX.fullmatch(plain_name(given))
        ]
        if unused and self.names:
            _log.warning("%s: ignored columns: %s; %s", self.shown, _join_names(map(repr, unused)), self.help)
        if self._ignored_cells:
            _log.warning("%s: ignored values: %s", self.shown, _join_names(self._ignored_cells))

    def _has(self, column: str) -> bool:
        """Return whether a known column has appeared in the header or in any row so far."""
        return column in self._header_names.values()

    def _resolve_header(self, given: str) -> str | None:
        """Resolve and cache a header that is seen for the first time. Return None if the column is ignored."""
        name = self.known(given)
        if name is None and (suggestion := self._misspelt(plain_name(given))):
            problem = f"{self.shown} has an unknown column {given!r}"
            raise ManifestError(problem, f"did you mean {suggestion!r}? {HELP}")
        self._header_names[given] = name
        return name

    def _misspelt(self, plain: str) -> str | None:
        """Return the known column name that the header `plain` probably misspells, or None."""
        # Older manifests may have columns that resemble newer ones, such as consent_start, and these must stay ignored.
        names = [name for name in self.names if name not in ("consent_status", "training_revision")]
        return next(iter(difflib.get_close_matches(plain, names, cutoff=_TYPO_CUTOFF)), None)

    def _check_for_hidden_withdrawal(self, given: str, value: Any) -> None:
        """Raise ManifestError if an ignored column resembles `consent_status` and says that a person withdrew."""
        is_withdrawal = "consent_status" in self.names and isinstance(value, str) and value.strip().lower() == WITHDRAWN
        if is_withdrawal and difflib.get_close_matches(plain_name(given), ["consent_status"], cutoff=_TYPO_CUTOFF):
            problem = f"{self.shown} has an unknown column {given!r} that says {WITHDRAWN}"
            raise ManifestError(problem, f"did you mean 'consent_status'? {HELP}")


def struck(text: str) -> str:
    """Mark a text as struck out by adding the Unicode combining stroke (U+0336) after each character."""
    return "".join(letter + STROKE for letter in text)


def known_name(given: str) -> str | None:
    """Return the manifest column that a header stands for, or None."""
    plain = plain_name(given)
    if plain.startswith(OVERRIDE_PREFIX):
        return plain
    if _PHOTO.fullmatch(plain):
        return "photos"
    if plain == "caption":
        return "captions"
    return plain if plain in COLUMNS else None


def _join_names(names: Iterable[str]) -> str:
    return ", ".join(itertools.islice(names, _MAX_NAMES_SHOWN))


def plain_name(given: str) -> str:
    """Return a header in lower case, with underscores between its words."""
    return re.sub(r"[\s-]+", "_", given.strip(" \t\r\n\xa0\ufeff\u200b\"'").lower())
