"""The columns of a list of people, however their author writes them: `ID`, ` owner `, `Class word`, `photo 2`."""

from __future__ import annotations

import difflib
import itertools
import logging
import re
import uuid
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from magicid.errors import ManifestError

COLUMNS = (
    "id", "owner", "photos", "captions", "class_word", "consent_status", "consent", "priority", "deadline", "overrides",
)  # fmt: skip
CONSENT_COLUMNS = ("consent_status", "consent")
OVERRIDE_PREFIX = "recipe."  # a column `recipe.hpo.beta` is one override
NEEDED = ("id", "photos")
UNSEEN = ""  # no column's name: why a row is no part of what people see of a list
HELP = f"the columns are {', '.join(COLUMNS)} and {OVERRIDE_PREFIX}<key>; id and photos are needed"

_PHOTO = re.compile(r"photos?([_.]?\d+)?")  # one column for each photo
_INDEX = re.compile(r"|unnamed:_\d+|__index_level_\d+__|level_\d+|index")  # what pandas adds
_TYPO = 0.8  # how alike a name is to a known one that was surely meant
_STATUS_TYPO = 0.92  # stricter, because existing manifests have columns such as consent_start, which are ignored
_NAMED = 12  # columns or cells in a message
STROKE = "\u0336"  # follows each letter that is struck out
STRUCK_ROW = "is struck out in the sheet"  # a value of UNSEEN
_STRUCK = re.compile(f".{STROKE}", re.DOTALL)
# What spreadsheets of all languages show for a formula without a value, alone or as one of several captions.
_FAILED = re.compile(r"(?:^|(?<=[;\n]))\s*(#[^\s;#a-z]{2,16}[!?]|#[^\W\d]/[^\W\d]|#NV|Err:\d+)\s*(?=$|[;\n])")
_NOTHING = frozenset(["nan", "NaN", "NaT", "<NA>", "NULL", "null", "None", "\\N"])  # empty cells of programs
_log = logging.getLogger(__name__)


class MissingColumn(ManifestError):
    """A table has not the columns that it needs: it is a table of something else, or in another language."""


class Columns:
    """The columns of one table: its own names to the known ones.

    Args:
        shown: what the table is called in messages.
    """

    names: tuple[str, ...] = COLUMNS  # that others may be misspelt from; none: others are expected
    needed: tuple[str, ...] = NEEDED
    help = HELP

    def __init__(self, shown: str) -> None:
        self.shown = shown
        self.hidden: set[int] = set()  # places of columns that a sheet does not show
        self._known: dict[str, str | None] = {}
        self._lost: list[str] = []  # cells that are read as empty

    def known(self, given: str) -> str | None:
        """The column that a name stands for; None where it is none."""
        return known_name(given)

    def is_header(self, cells: Iterable[Any]) -> bool:
        """Whether a row of a table names the columns that are needed."""
        return set(self.needed) <= {self.known(cell) for cell in cells if isinstance(cell, str)}

    def hide(self, given: str) -> str:
        """Rename a hidden column so that it is ignored. The id and the consent columns count even when hidden."""
        return given if self.known(given) in ("id", *CONSENT_COLUMNS) else f"(hidden) {given}"

    def record(self, cells: Iterable[tuple[str, Any]]) -> dict[str, Any]:
        """One row's values by known columns, without what is struck out; several columns of photos are one list.

        Raises:
            ManifestError: a column is a known one misspelt, or there twice.
        """
        record: dict[str, Any] = {}
        lost: list[str] = []
        for given, value in cells:
            name = self._known[given] if given in self._known else self._learn(given)
            if name is None:
                continue
            value = _seen(name, value, lost)
            if name not in record:
                record[name] = value
            elif name != "photos":
                raise ManifestError(f"{self.shown} has the column {name!r} more than once", "keep one of them")
            elif value is not None:
                before = record[name] if record[name] is not None else []
                record[name] = [*(before if isinstance(before, list) else [before]), value]
        who = str(record.get(self.needed[0]))
        if STROKE in who:
            letters = {
                name: value.replace(STROKE, "")
                for name, value in record.items()
                if isinstance(value, str) and name not in CONSENT_COLUMNS
            }
            return {**record, **letters, UNSEEN: STRUCK_ROW}
        if len(self._lost) < _NAMED:
            self._lost += [f"{cell} of {who}" for cell in lost]
        return record

    def check(self) -> None:
        """Raises MissingColumn: one that is needed was in no row so far."""
        for column in self.needed:
            if self._known and column not in self._known.values():
                problem = f"{self.shown} has no column {column!r}"
                raise MissingColumn(problem, f"it has {_names(map(repr, self._known))}; {self.help}")

    def tell(self) -> None:
        """Say, once all rows are read, what was left out."""
        unused = [
            given for given, name in self._known.items() if name is None and not _INDEX.fullmatch(plain_name(given))
        ]
        if unused and self.names:
            _log.warning("%s: not used: %s; %s", self.shown, _names(map(repr, unused)), self.help)
        if self._lost:
            _log.warning("%s: not read: %s", self.shown, _names(self._lost))

    def _learn(self, given: str) -> str | None:
        """The known column of a name that was not met yet; None: it is left out."""
        name = self.known(given)
        if name is None and (near := self._misspelt(plain_name(given))):
            raise ManifestError(f"{self.shown} has an unknown column {given!r}", f"did you mean {near!r}? {HELP}")
        self._known[given] = name
        return name

    def _misspelt(self, plain: str) -> str | None:
        """Return the known column of which a name is probably a misspelling."""
        for near in difflib.get_close_matches(plain, self.names, cutoff=_TYPO):
            if near != "consent_status" or difflib.get_close_matches(plain, [near], cutoff=_STATUS_TYPO):
                return near
        return None


def struck(text: str) -> str:
    """The text with each letter struck out."""
    return "".join(letter + STROKE for letter in text)


def known_name(given: str) -> str | None:
    """The column of a list of people that a name stands for; None where it is none."""
    plain = plain_name(given)
    if plain.startswith(OVERRIDE_PREFIX):
        return plain
    if _PHOTO.fullmatch(plain):
        return "photos"
    if plain == "caption":
        return "captions"
    return plain if plain in COLUMNS else None


def _seen(name: str, value: Any, lost: list[str]) -> Any:
    """What a column's value shows: bytes of databases are text, and what is struck out or failed is not there.

    Struck letters stay in a consent, which is none then, and where nothing else is left of an id.

    Args:
        lost: takes what is left out.
    """
    if isinstance(value, list):
        return [_seen(name, each, lost) for each in value]
    if isinstance(value, uuid.UUID):
        return str(value)
    if isinstance(value, bytes):
        with suppress(UnicodeDecodeError):
            value = value.decode()
    if not isinstance(value, str):
        return value
    if value in _NOTHING and name not in ("id", "photos", *CONSENT_COLUMNS):  # where it may be a name, or an answer
        return None
    if STROKE in value:
        visible = _STRUCK.sub("", value).strip()
        if name in CONSENT_COLUMNS or (name == "id" and not visible):
            return value
        lost.append(f"what is struck out in {name}")
        return visible or None
    if ("#" in value or "Err:" in value) and (failed := _FAILED.search(value)):
        lost.append(f"{failed[1]} in {name}")
        value = _FAILED.sub("", value)
        return value if value.strip(" ;\n") else None
    return value


def _names(names: Iterable[str]) -> str:
    return ", ".join(itertools.islice(names, _NAMED))


def plain_name(given: str) -> str:
    """A column's name in small letters, with _ between its words."""
    return re.sub(r"[\s-]+", "_", given.strip(" \t\r\n\xa0\ufeff\u200b\"'").lower())
