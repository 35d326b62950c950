"""Read identity manifests from any fsspec URL. A manifest is a table, or a folder with one photo folder per person.

An unreadable manifest raises an error. An invalid row is only rejected, and the other rows are still read. The parsers
are in `magicid.people.lists`.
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

from magicid.errors import ManifestError, StorageError
from magicid.people.images.photo_formats import PHOTO_ENDINGS, has_ending
from magicid.people.lists import folders
from magicid.people.lists._sidecars import is_metadata
from magicid.people.lists.columns import (
    COLUMNS,
    CONSENT_COLUMNS,
    HELP,
    OVERRIDE_PREFIX,
    STROKE,
    STRUCK_ROW,
    UNSEEN,
    Columns,
)
from magicid.people.lists.consent import WITHDRAWN
from magicid.people.lists.mask_files import is_mask, warn_of_unused_masks
from magicid.people.lists.photo_paths import short
from magicid.people.lists.rows import ManifestRow, read_refusal, read_row
from magicid.people.lists.tables import PARQUET, has_people, is_table, may_be_list, read_table
from magicid.people.lists.zipped_photos import expand_archives, names_archive
from magicid.schema import Rejected
from magicid.storage import file_version, public_name, public_text, sha256_json
from magicid.utils import ids

__all__ = ["COLUMNS", "OVERRIDE_PREFIX", "ManifestRow", "fingerprint", "read_manifest", "read_with_columns"]

# These take precedence over other manifests in a folder.
_PREFERRED_NAMES = ("manifest.jsonl", "manifest.csv", "manifest.parquet")
_MAX_NAME_CHARS = 200  # A rejected row's name is truncated to this length.
_MAX_NAMES_LOGGED = 5  # per warning
# Matches paths inside a person's folder, but not inside a table partition such as `owner=studio/`.
_IN_PERSON_FOLDER = re.compile(r"([^/]+=[^/]*/)*[^/=]+/")
_DEFAULT_ROW = ManifestRow("", [])
_ONE_VALUE_PER_PERSON = [column for column in COLUMNS if column not in ("id", "photos", "captions")]
_log = logging.getLogger(__name__)


def read_manifest(location: str) -> tuple[list[ManifestRow], list[Rejected]]:
    """Read an identity manifest, and return its valid rows in order and its rejected rows.

    The required columns are `id` and `photos` (a list, or one cell separated by ";", with paths relative to the
    manifest). A folder or a zip archive in `photos` stands for the photos in it, and a video for its stills.

    The optional columns are `captions` (one per photo), `owner`, `class_word`, `consent_status`, `consent`,
    `priority` (higher runs earlier), `deadline` (ISO 8601), `training_revision` (raise it to train a further version)
    and `overrides` (a mapping, or columns named `recipe.<dotted key>`). Rows that have the same id and one photo each
    are merged into one person. If any of a person's rows denies consent, the person has no consent.

    If `location` is a folder, the manifest inside it is read. If the folder has no manifest, each subfolder is a person
    whose id is the folder's name. docs/reference/manifest.md describes all accepted formats.

    Raises:
        ManifestError: The manifest is missing, truncated, unreadable, too large or in an unsupported format, or a
            column is missing or misspelt. For a misspelling, the error suggests the correct name.
    """
    rows, rejected, _ = read_with_columns(location)
    return rows, rejected


def read_with_columns(location: str) -> tuple[list[ManifestRow], list[Rejected], set[str]]:
    """Read a manifest as `read_manifest` does, and also return the known columns that all of its files have.

    A JSON file has a column if any of its rows has that key. A folder of photo folders has no columns.
    """
    location = str(location)
    collector = _RowCollector()
    headers: list[Columns] = []
    display_name = public_name(location)
    try:
        is_file = _is_file(location)
        files = [] if is_file else folders.listing(location)
        tables = [location] if is_file else _select_manifests(location, files)
        for file in tables:
            base = posixpath.dirname(re.split(r"[?#]", file)[0] if "://" in file else file)
            partition = "" if is_file else posixpath.dirname(*folders.relative(location, [file]))
            headers.append(Columns(public_name(file)))
            collector.add_records(
                read_table(file, lambda _: headers[-1], partition),
                public_name(file),
                base.removesuffix(f"/{partition}" if partition else ""),
            )
        if not tables:
            collector.add_records(enumerate(folders.people(location, files), start=1), display_name, None)
    except StorageError as error:
        raise ManifestError(f"cannot read the manifest: {error.problem}", error.action) from error
    rows = collector.finish()
    if not rows and not collector.rejected:
        raise ManifestError(f"{display_name} names no identity", f"add a row for each person; {HELP}")
    if tables and files:
        _warn_of_unlisted_folders(location, files, rows)
    _warn_of_similar_class_words({row.class_word for row in rows}, display_name)
    return rows, collector.rejected, {name for name in COLUMNS if headers and all(each._has(name) for each in headers)}


def fingerprint(location: str) -> str:
    """Return a string that changes when the manifest changes. For a folder, it also covers the names of all files.

    Raises:
        ManifestError: The location does not exist or is unreachable.
    """
    try:
        if _is_file(location):
            return file_version(location)
        files = folders.listing(location)
        return sha256_json([files, [fingerprint(file) for file in _candidate_manifests(location, files)]])
    except StorageError as error:
        raise ManifestError(f"cannot read the manifest: {error.problem}", "check the location") from error


class _RowCollector:
    """Collects a manifest's rows and merges the rows of each person. Ids are compared case-insensitively."""

    def __init__(self) -> None:
        self.rows: dict[str, ManifestRow] = {}
        self.rejected: list[Rejected] = []
        self._one_photo_per_row: set[str] = set()  # people whose photos are spread over several rows
        self._struck: dict[str, tuple[ManifestRow, Rejected]] = {}  # rows that are struck out with their consent

    def finish(self) -> list[ManifestRow]:
        """Return the collected rows, one per person.

        A spreadsheet row whose id and consent are both struck out is returned as a withdrawal of consent, unless the
        person also has a normal row.
        """
        withdrawals = {key: entry for key, entry in self._struck.items() if key not in self.rows}
        accepted = {id(rejection) for _, rejection in withdrawals.values()}
        self.rejected = [rejection for rejection in self.rejected if id(rejection) not in accepted]
        return [*map(_without_masks, self.rows.values()), *(row for row, _ in withdrawals.values())]

    def add_records(
        self, records: Iterable[tuple[int, dict[str, Any] | Rejected]], display_name: str, base: str | None
    ) -> None:
        """Parse and add (row number, record) pairs. Invalid records are collected in `rejected`.

        Args:
            display_name: The manifest's name in messages.
            base: The folder that photo paths are relative to, or None if they are already full locations.
        """
        for number, record in records:
            if isinstance(record, Rejected):
                self.rejected.append(record)
                continue
            try:
                self._add(_parse_record(record, base))
            except ManifestError as error:
                name = str(record.get("id") or f"row {number}").encode(errors="backslashreplace").decode()
                problem = f"{posixpath.basename(display_name.rstrip('/'))} row {number}: {public_text(error.problem)}"
                self.rejected.append(Rejected("identity", name[:_MAX_NAME_CHARS], problem, error.action))
                if row := _struck_consent(record):
                    self._struck[ids.key(row.id)] = (row, self.rejected[-1])

    def _add(self, row: ManifestRow) -> None:
        """Add a row as a new person, or merge it into an earlier row with the same id.

        A repeated id may add one more photo to a person who is listed with one photo per row. If either row denies
        consent, the merged row denies it too.

        Raises:
            ManifestError: The id is repeated, but the row does not add exactly one new photo, spells the id differently
                or has a value that conflicts with the earlier row.
        """
        key = ids.key(row.id)
        existing = self.rows.setdefault(key, row)
        if existing is row:
            return
        if denials := [candidate for candidate in (existing, row) if candidate.denies_consent]:
            denial = max(denials, key=lambda candidate: candidate.declared_status(required=False) == WITHDRAWN)
            self.rows[key] = replace(existing, consent=denial.consent, consent_status=denial.consent_status)
            return
        if existing.id != row.id:
            problem = f"id {row.id!r} appears twice, first as {existing.id!r}"
            raise ManifestError(problem, "spell the id identically in all rows of a person, or use a unique id")
        is_one_photo_per_row = len(row.photos) == 1 and (len(existing.photos) == 1 or key in self._one_photo_per_row)
        if not is_one_photo_per_row or row.photos[0] in existing.photos:
            action = "give each person a unique id; the first row is used"
            raise ManifestError(f"id {row.id!r} appears twice", action)
        for column in _ONE_VALUE_PER_PERSON:
            value, before, default = (getattr(candidate, column) for candidate in (row, existing, _DEFAULT_ROW))
            if value not in (before, default):
                raise ManifestError(
                    f"id {row.id!r} has {column} {short(before)} in an earlier row, but {short(value)} here",
                    "use the same value in all rows of a person, or give each person a unique id",
                )
        self._one_photo_per_row.add(key)
        if row.captions or existing.captions:
            existing.captions.extend([""] * (len(existing.photos) - len(existing.captions)) + (row.captions or [""]))
        existing.photos.append(row.photos[0])


def _parse_record(record: dict[str, Any], base: str | None) -> ManifestRow:
    """Parse a record into a row. An invalid record that denies consent becomes a row without photos.

    Raises:
        ManifestError: The record is invalid and does not deny consent.
    """
    try:
        return _expand_photo_folder(_expand_available_archives(read_row(record, base)))
    except ManifestError:
        if not _struck_consent(record) and (denial := read_refusal(record)):
            return denial
        raise


def _struck_consent(record: dict[str, Any]) -> ManifestRow | None:
    """Return a row that denies consent if the record's id and consent are both struck out, and None otherwise."""
    if record.get(UNSEEN) != STRUCK_ROW or not any(STROKE in str(record.get(name)) for name in CONSENT_COLUMNS):
        return None
    try:
        return read_refusal(record)
    except ManifestError:  # the id is invalid
        return None


def _expand_available_archives(row: ManifestRow) -> ManifestRow:
    """Replace a row's archives with their photos, unless the person has withdrawn or the storage is unavailable.

    An outage must not keep the other rows, and their withdrawals, from being read. The check of the person's photos
    opens the archive instead.
    """
    if not names_archive(row) or row.declared_status(required=False) == WITHDRAWN:
        return row
    try:
        return expand_archives(row)
    except StorageError as error:
        _log.warning("the archive of %s is unavailable for now: %s", row.id, error.problem)
        return row


def _expand_photo_folder(row: ManifestRow) -> ManifestRow:
    """If a row names a folder instead of photos, replace the folder with the photos and captions in it.

    A path that does not exist is left unchanged, like any other missing photo.
    """
    location = row.photos[0]
    is_folder = location.endswith("/") if "://" in location else os.path.isdir(location)
    if len(row.photos) > 1 or has_ending(location, PHOTO_ENDINGS) or not is_folder:
        return row
    photos, captions = folders.photos_of(location)
    if not photos:
        raise ManifestError(
            f"{public_name(location)} has no photo in a supported format", "put the person's photos there"
        )
    return replace(row, photos=photos, captions=captions)


def _without_masks(row: ManifestRow) -> ManifestRow:
    """Remove the masks that a row lists among its photos, with their captions. They are found beside their photos."""
    if not any(map(is_mask, row.photos)) or all(map(is_mask, row.photos)):  # The photo check rejects the latter row.
        return row
    warn_of_unused_masks(row.photos)
    captions = [caption for photo, caption in zip(row.photos, row.captions) if not is_mask(photo)]
    return replace(row, photos=[photo for photo in row.photos if not is_mask(photo)], captions=captions)


def _warn_of_similar_class_words(class_words: set[str], display_name: str) -> None:
    """Warn about class words that differ only in case, such as "Woman" and "woman".

    People with the same class word share the base model's clips, so each extra spelling generates those clips again.
    """
    for _, words in itertools.groupby(sorted(class_words, key=lambda word: (word.lower(), word)), str.lower):
        if len(names := [repr(word) for word in words]) > 1:
            _log.warning(
                "%s: %s are treated as different class words; use one spelling", display_name, " and ".join(names)
            )


# ---- manifests in folders ----------------------------------------------------------------------------------------


def _is_file(location: str) -> bool:
    return is_table(location) and not folders.is_folder(location)


def _candidate_manifests(location: str, files: list[str]) -> list[str]:
    """Return the files that may be manifests: those directly in the folder, or in partitions such as `owner=studio`."""
    names = folders.relative(location, files)
    return [
        file
        for file, name in zip(files, names)
        if not _IN_PERSON_FOLDER.match(name) and may_be_list(posixpath.basename(name))
    ]


def _select_manifests(location: str, files: list[str]) -> list[str]:
    """Return the manifest file in a folder, or all parts of a Parquet manifest. Return [] if there is no manifest."""
    candidates = _candidate_manifests(location, files)
    selected = [file for file in candidates if posixpath.basename(file) in _PREFERRED_NAMES]
    if selected and (
        ignored := [posixpath.basename(x) for x in candidates if x not in selected and not is_metadata(x)]
    ):
        _log.warning("using %s and ignoring %s", public_name(selected[0]), ", ".join(ignored[:_MAX_NAMES_LOGGED]))
    if not selected:
        for file in candidates:
            if has_people(file):
                selected.append(file)
            elif not is_metadata(file):  # A metadata file holds captions, so it needs no warning.
                _log.warning("%s is ignored: its first row has no id and photos", public_name(file))
    if len(selected) > 1 and not all(has_ending(file, PARQUET) for file in selected):
        names = ", ".join(posixpath.basename(file) for file in selected)
        raise ManifestError(
            f"{public_name(location)} holds several manifests: {names}", "keep one, or name the file itself"
        )
    return selected


def _warn_of_unlisted_folders(location: str, files: list[str], rows: Iterable[ManifestRow]) -> None:
    """Warn about subfolders of the manifest's folder from which the manifest lists no photo."""
    photos = list(itertools.chain.from_iterable(row.photos for row in rows))
    listed = {name.split("/")[0] for name in folders.relative(location, photos)}
    existing = {name.split("/")[0] for name in folders.relative(location, files) if _IN_PERSON_FOLDER.match(name)}
    if unlisted := sorted(name for name in existing - listed if not name.startswith((".", "_"))):
        names = ", ".join(unlisted[:_MAX_NAMES_LOGGED]) + (
            f" and {len(unlisted) - _MAX_NAMES_LOGGED} more" if len(unlisted) > _MAX_NAMES_LOGGED else ""
        )
        _log.warning("%s: the manifest lists no photo from these folders: %s", public_name(location), names)
