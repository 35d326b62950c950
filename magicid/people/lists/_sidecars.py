"""Read photo captions from sidecar files, in the layouts that other training tools use.

The caption of `1.png` is in `1.txt`, `1.caption`, `1.json` or `1.png.txt`, or in a table named `metadata` that has a
`file_name`, `image` or `video` column. File names are compared without regard to case or Unicode form.
"""

from __future__ import annotations

import json
import logging
import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from magicid import storage
from magicid.people.images.photo_formats import has_ending
from magicid.people.lists.columns import UNSEEN, Columns, MissingColumn, plain_name
from magicid.people.lists.photo_paths import path_comparison_key
from magicid.people.lists.tables import may_be_list, parse_table, read_table
from magicid.people.lists.text import open_text

Read = Callable[[str], bytes]

_ENDINGS = (".txt", ".caption", ".json")  # in order of precedence
_FILE_KEYS = ("file_name", "image", "video")  # DiffSynth-Studio uses the last two, also for photos.
_KEYS = ("caption", "text", "prompt")
_GOOGLE_PHOTOS_KEY = '"photoTakenTime"'  # Google Photos exports a JSON file without a caption beside every photo.
_MAX_ALBUM_BYTES = 10**6
_THREADS = 16  # for reading caption files
_log = logging.getLogger(__name__)


class _MetadataColumns(Columns):
    """The columns of a `metadata` table of captions."""

    names = ()
    needed = ("file_name",)
    help = f"captions are in {', '.join(_KEYS)}"

    def known(self, given: str) -> str | None:
        name = plain_name(given).replace("captions", "caption")
        return name if name in (*_FILE_KEYS, *_KEYS) else None

    def is_header(self, cells: Iterable[Any]) -> bool:
        return any(self.known(cell) in _FILE_KEYS for cell in cells if isinstance(cell, str))

    def check(self) -> None:
        if not self.is_header(self._header_names):
            super().check()


def is_metadata(file: str) -> bool:
    """Return whether a file is named like a table of captions, such as `metadata.csv`."""
    name = posixpath.basename(file).lower()
    return name.startswith("metadata.") and may_be_list(name)


def may_hold_captions(file: str) -> bool:
    """Return whether a file is named like a caption file or a table of captions."""
    return has_ending(file, _ENDINGS) or is_metadata(file)


def captions(
    photos: Sequence[str], files: Iterable[str], above: Mapping[str, str] | None = None, read: Read | None = None
) -> list[str]:
    """Return one caption per photo, with "" for a photo without one, or [] if no photo has a caption.

    Args:
        files: The full locations of the files in the photos' folder.
        above: Captions from the metadata tables in parent folders, keyed by normalised photo location.
        read: The function that reads the files, if they are in an archive.

    Raises:
        ManifestError: The encoding of a caption file cannot be detected, or the folder's metadata table is invalid.
        StorageError: A file cannot be read.
    """
    caption_files = list(filter(may_hold_captions, files))
    tabled = {**(above or {}), **metadata(filter(is_metadata, caption_files), photos, read)}
    if not caption_files and not tabled:
        return []
    files_by_name = {
        **{path_comparison_key(file): file for file in caption_files},
        **{file: file for file in caption_files},
    }

    def sidecar_of(photo: str) -> str | None:
        names = names_beside(photo)
        return next(
            (files_by_name[name] for name in [*names, *map(path_comparison_key, names)] if name in files_by_name), None
        )

    sidecars = [sidecar_of(photo) for photo in photos]
    if not any(sidecars) and tabled.keys().isdisjoint(map(path_comparison_key, photos)):
        return []

    def caption_of(photo: str, sidecar: str | None) -> str:
        return read_caption_file(sidecar, read) if sidecar else tabled.get(path_comparison_key(photo), "")

    with ThreadPoolExecutor(_THREADS) as pool:
        return [" ".join(text.split()) for text in pool.map(caption_of, photos, sidecars)]


def metadata(files: Iterable[str], photos: Iterable[str], read: Read | None = None) -> dict[str, str]:
    """Read tables such as `metadata.csv`, and map each photo's location (after `path_comparison_key`) to its caption.

    Args:
        photos: The photos that exist. A warning reports captions that match none of them.
        read: The function that reads the tables, if they are in an archive.

    Raises:
        ManifestError: A table is invalid.
        StorageError: A table cannot be read.
    """
    by_photo: dict[str, str] = {}
    for file in files:
        try:
            by_photo.update(table_rows(file, read))
        except MissingColumn as error:  # The table is not about captions.
            _log.warning("%s; no caption is taken from it", error)
    if unmatched := sorted(by_photo.keys() - set(map(path_comparison_key, photos))) if by_photo else []:
        _log.warning(
            "%d captions match no photo, such as the one for %s", len(unmatched), storage.public_name(unmatched[0])
        )
    return by_photo


def names_beside(photo: str) -> list[str]:
    """Return the locations that a photo's caption file may have, in order of precedence."""
    return [stem + ending for ending in _ENDINGS for stem in (posixpath.splitext(photo)[0], photo)]


def table_rows(file: str, read: Read | None) -> Iterator[tuple[str, str]]:
    """Yield the normalised location and the caption of each photo in a `metadata` table."""
    for photo, caption in table_rows_as_written(file, read):
        yield path_comparison_key(photo), caption


def table_rows_as_written(file: str, read: Read | None) -> Iterator[tuple[str, str]]:
    if _describes_album(file, read):
        return
    rows = parse_table(read(file), _MetadataColumns(file)) if read else read_table(file, _MetadataColumns)
    for _, row in rows:
        name = next((row[key] for key in _FILE_KEYS if row.get(key)), None)
        if isinstance(name, str | int) and UNSEEN not in row:  # A column `image` may hold the image itself.
            photo = storage.join(posixpath.dirname(file), str(name))
            yield photo, str(next((row[key] for key in _KEYS if row.get(key)), ""))


def _describes_album(file: str, read: Read | None) -> bool:
    """Return whether a file is the `metadata.json` that Google Photos exports with an album. It has no captions."""
    if file.lower().endswith(".json"):
        with suppress(ValueError, RecursionError):
            content = json.loads(read(file) if read else storage.read_bytes(file, _MAX_ALBUM_BYTES))
            return isinstance(content, dict) and "title" in content and "file_name" not in content
    return False


def read_caption_file(file: str, read: Read | None, *, warn: bool = True) -> str:
    text = open_text((read or storage.read_bytes)(file), storage.public_name(file)).read()
    if not file.lower().endswith(".json"):
        return text
    try:
        caption = _caption_from_json(json.loads(text))
    except ValueError, RecursionError:
        caption = ""
    if warn and not caption and _GOOGLE_PHOTOS_KEY not in text:
        _log.warning("%s is ignored: it has none of the keys %s", storage.public_name(file), ", ".join(_KEYS))
    return caption


def _caption_from_json(record: Any) -> str:
    texts = [record.get(key) for key in _KEYS] if isinstance(record, dict) else [record]
    return next((text for text in texts if isinstance(text, str)), "")
