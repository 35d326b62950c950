"""Lists of people on any fsspec URL, as files or as a folder of folders -> rows, and those set aside.

A list that cannot be read as a whole is an error; a row that cannot be used is set aside and the others go on.
The parts that it is read with are in `magicid.people.lists`.
"""

from __future__ import annotations

import itertools
import logging
import os
import posixpath
import re
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from magicid import ids
from magicid.errors import ManifestError, StorageError
from magicid.people.lists import folders
from magicid.people.lists.columns import COLUMNS, CONSENT_COLUMNS, HELP, OVERRIDE_PREFIX, STROKE, STRUCK_ROW, UNSEEN
from magicid.people.lists.consent import WITHDRAWN
from magicid.people.lists.photo_paths import short
from magicid.people.lists.rows import ManifestRow, read_refusal, read_row
from magicid.people.lists.sidecars import is_metadata
from magicid.people.lists.tables import PARQUET, has_people, is_table, may_be_list, read_table
from magicid.people.photo_formats import PHOTO_ENDINGS, has_ending
from magicid.schema import Rejected
from magicid.storage import file_version, public_name, public_text, sha256_json

__all__ = ["COLUMNS", "OVERRIDE_PREFIX", "ManifestRow", "fingerprint", "read_manifest"]

_USUAL = ("manifest.jsonl", "manifest.csv", "manifest.parquet")  # read before any other list in a folder
_LONGEST_NAME = 200  # characters, of who is set aside
_NAMED = 5  # folders without a row that are named
_PERSON = re.compile(r"([^/]+=[^/]*/)*[^/=]+/")  # what lies in a person's folder, not in one of a table's parts
_PLAIN = ManifestRow("", [])
_log = logging.getLogger(__name__)


def read_manifest(location: str) -> tuple[list[ManifestRow], list[Rejected]]:
    """Read a list of people: usable rows in its order, and the rows set aside.

    Columns: id and photos (a list; in one cell separated by ";"; relative to the list), and where wanted captions (what
    each photo shows, as many as photos), owner, class_word, consent_status, consent, priority (higher is earlier),
    deadline (ISO 8601) and overrides (a mapping, or columns `recipe.<dotted key>`). Rows with one photo each and the
    same id are one person. If one of a person's rows denies consent, the person's row denies it.
    A folder is read through the one list in it; without one, each folder in it is a person named like the folder.
    docs/people.md says what else is understood.

    Raises:
        ManifestError: nothing there, another format, a column that is misspelt (the known one is named) or missing, a
            truncated or unreadable file, or one beyond the limits.
    """
    location, people = str(location), _People()
    shown = public_name(location)
    try:
        is_file = _is_file(location)
        files = [] if is_file else folders.listing(location)
        lists = [location] if is_file else _lists(location, files)
        for file in lists:
            base = posixpath.dirname(re.split(r"[?#]", file)[0] if "://" in file else file)
            part = "" if is_file else posixpath.dirname(*folders.relative(location, [file]))
            people.take(read_table(file, part=part), public_name(file), base.removesuffix(f"/{part}" if part else ""))
        if not lists:
            people.take(enumerate(folders.people(location, files), start=1), shown, None)
    except StorageError as error:
        raise ManifestError(f"cannot read the manifest: {error.problem}", error.action) from error
    rows = people.finish()
    if not rows and not people.rejected:
        raise ManifestError(f"{shown} names no identity", f"add a row for each person; {HELP}")
    if lists and files:
        _name_without_row(location, files, rows)
    _name_likely_same({row.class_word for row in rows}, shown)
    return rows, people.rejected


def fingerprint(location: str) -> str:
    """Changes when the manifest does: of its file, or of the names of all files where it is a folder.

    Raises:
        ManifestError: nothing is there, or it cannot be reached.
    """
    try:
        if _is_file(location):
            return file_version(location)
        files = folders.listing(location)
        return sha256_json([files, [fingerprint(file) for file in _beside(location, files)]])
    except StorageError as error:
        raise ManifestError(f"cannot read the manifest: {error.problem}", "check the location") from error


class _People:
    """The rows of a list so far, by what ids are compared by."""

    def __init__(self) -> None:
        self.rows: dict[str, ManifestRow] = {}
        self.rejected: list[Rejected] = []
        self._in_parts: set[str] = set()  # people of whom each row names one photo
        self._struck: dict[str, tuple[ManifestRow, Rejected]] = {}  # rows that are struck out with their consent

    def finish(self) -> list[ManifestRow]:
        """Return the rows. A row that is struck out with its consent withdraws it, unless another row replaces it."""
        withdrawals = {key: found for key, found in self._struck.items() if key not in self.rows}
        accepted = {id(rejection) for _, rejection in withdrawals.values()}
        self.rejected = [rejection for rejection in self.rejected if id(rejection) not in accepted]
        return [*self.rows.values(), *(row for row, _ in withdrawals.values())]

    def take(self, found: Iterable[tuple[int, dict[str, Any] | Rejected]], shown: str, base: str | None) -> None:
        """Take the numbered records of a file or folder, called so in messages; `base` as `read_row` has it."""
        for number, record in found:
            if isinstance(record, Rejected):
                self.rejected.append(record)
                continue
            try:
                self._add(_read(record, base))
            except ManifestError as error:
                name = str(record.get("id") or f"row {number}").encode(errors="backslashreplace").decode()
                problem = f"{posixpath.basename(shown.rstrip('/'))} row {number}: {public_text(error.problem)}"
                self.rejected.append(Rejected("identity", name[:_LONGEST_NAME], problem, error.action))
                if row := _struck_consent(record):
                    self._struck[ids.key(row.id)] = (row, self.rejected[-1])

    def _add(self, row: ManifestRow) -> None:
        """Take a person, or another photo of a known one. Raises ManifestError: it is neither."""
        key = ids.key(row.id)
        known = self.rows.setdefault(key, row)
        if known is row:
            return
        if denials := [each for each in (known, row) if each.denies_consent]:
            denial = max(denials, key=lambda each: each.declared_status(required=False) == WITHDRAWN)
            self.rows[key] = replace(known, consent=denial.consent, consent_status=denial.consent_status)
            return
        if known.id != row.id:
            problem = f"id {row.id!r} is there twice, before as {known.id!r}"
            raise ManifestError(problem, "write it the same in all rows of a person, or give each an id of their own")
        one_each = len(row.photos) == 1 and (len(known.photos) == 1 or key in self._in_parts)
        if not one_each or row.photos[0] in known.photos:
            action = "give each person an id of their own; the first is used"
            raise ManifestError(f"id {row.id!r} is there twice", action)
        for column in ("owner", "class_word", *CONSENT_COLUMNS, "priority", "overrides", "deadline"):
            value, before, usual = (getattr(each, column) for each in (row, known, _PLAIN))
            if value not in (before, usual):
                raise ManifestError(
                    f"id {row.id!r} is there before with {column} {short(before)}, here with {short(value)}",
                    "write the same in all rows of a person, or give each person an id of their own",
                )
        self._in_parts.add(key)
        if row.captions or known.captions:
            known.captions.extend([""] * (len(known.photos) - len(known.captions)) + (row.captions or [""]))
        known.photos.append(row.photos[0])


def _read(record: dict[str, Any], base: str | None) -> ManifestRow:
    """A record as a row. One that says no is a row without photos where it can be read no further.

    Raises:
        ManifestError: it cannot be used.
    """
    try:
        return _with_folder(read_row(record, base))
    except ManifestError:
        if not _struck_consent(record) and (denial := read_refusal(record)):
            return denial
        raise


def _struck_consent(record: dict[str, Any]) -> ManifestRow | None:
    """Return the denial of a record whose id and consent are both struck out, or None for any other record."""
    if record.get(UNSEEN) != STRUCK_ROW or not any(STROKE in str(record.get(name)) for name in CONSENT_COLUMNS):
        return None
    try:
        return read_refusal(record)
    except ManifestError:  # the id is invalid
        return None


def _with_folder(row: ManifestRow) -> ManifestRow:
    """The row with the photos of the folder that it names in place of a photo; one that is not there stays, as photos
    do that are not."""
    place = row.photos[0]
    is_folder = place.endswith("/") if "://" in place else os.path.isdir(place)
    if len(row.photos) > 1 or has_ending(place, PHOTO_ENDINGS) or not is_folder:
        return row
    photos, captions = folders.photos_of(place)
    if not photos:
        raise ManifestError(f"{public_name(place)} has no photo that is read", "put the person's photos there")
    return replace(row, photos=photos, captions=captions)


def _name_likely_same(class_words: set[str], shown: str) -> None:
    """Say which class words differ in capitals only: the clips that all of one class word share are made for each."""
    for _, words in itertools.groupby(sorted(class_words, key=lambda word: (word.lower(), word)), str.lower):
        if len(names := [repr(word) for word in words]) > 1:
            _log.warning("%s: %s are taken for different class words; write one", shown, " and ".join(names))


# ---- lists in folders --------------------------------------------------------------------------------------------


def _is_file(location: str) -> bool:
    return is_table(location) and not folders.is_folder(location)


def _beside(location: str, files: list[str]) -> list[str]:
    """The files directly in a folder that may be lists, or in folders of a table's parts: `owner=studio`."""
    names = folders.relative(location, files)
    return [
        file for file, name in zip(files, names) if not _PERSON.match(name) and may_be_list(posixpath.basename(name))
    ]


def _lists(location: str, files: list[str]) -> list[str]:
    """The files of a folder that say who its people are: one list, or the parts of one; [] where the folders do."""
    beside = _beside(location, files)
    found = [file for file in beside if posixpath.basename(file) in _USUAL]
    if found and (others := [posixpath.basename(x) for x in beside if x not in found and not is_metadata(x)]):
        _log.warning("%s is read, and not %s beside it", public_name(found[0]), ", ".join(others[:_NAMED]))
    if not found:
        for file in beside:
            if has_people(file):
                found.append(file)
            elif not is_metadata(file):  # that has the photos' captions
                _log.warning("%s is not read: its first row names no id and photos", public_name(file))
    if len(found) > 1 and not all(has_ending(file, PARQUET) for file in found):
        names = ", ".join(posixpath.basename(file) for file in found)
        raise ManifestError(
            f"{public_name(location)} holds several manifests: {names}", "keep one, or name the file itself"
        )
    return found


def _name_without_row(location: str, files: list[str], rows: Iterable[ManifestRow]) -> None:
    """Say whose folders the list beside them leaves out."""
    photos = list(itertools.chain.from_iterable(row.photos for row in rows))
    listed = {name.split("/")[0] for name in folders.relative(location, photos)}
    there = {name.split("/")[0] for name in folders.relative(location, files) if _PERSON.match(name)}
    if without := sorted(name for name in there - listed if not name.startswith((".", "_"))):
        names = ", ".join(without[:_NAMED]) + (f" and {len(without) - _NAMED} more" if len(without) > _NAMED else "")
        _log.warning("%s: its list names no photo of these folders: %s", public_name(location), names)
