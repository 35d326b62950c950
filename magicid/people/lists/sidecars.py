"""Read photo captions from sidecar files, in the layouts that other training tools use.

The caption of `1.png` is in `1.txt`, `1.caption`, `1.json` or `1.png.txt`, or in a table named `metadata` that has a
`file_name` column. File names are compared without regard to case or Unicode form.
"""

from __future__ import annotations

import json
import logging
import posixpath
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from magicid import storage
from magicid.people.lists.columns import UNSEEN, Columns, MissingColumn, plain_name
from magicid.people.lists.photo_paths import alike
from magicid.people.lists.tables import may_be_list, read_table
from magicid.people.lists.text import open_text
from magicid.people.photo_formats import has_ending

_ENDINGS = (".txt", ".caption", ".json")  # in order of precedence
_KEYS = ("caption", "text", "prompt")
_THREADS = 16  # for reading caption files
_log = logging.getLogger(__name__)


class _MetadataColumns(Columns):
    """The columns of a `metadata` table of captions."""

    names, needed, help = (), ("file_name",), f"captions are in {', '.join(_KEYS)}"

    def known(self, given: str) -> str | None:
        name = plain_name(given).replace("captions", "caption")
        return name if name in ("file_name", *_KEYS) else None


def is_metadata(file: str) -> bool:
    """Return whether a file is named like a table of captions, such as `metadata.csv`."""
    name = posixpath.basename(file).lower()
    return name.startswith("metadata.") and may_be_list(name)


def captions(photos: Sequence[str], files: Iterable[str], above: Mapping[str, str] | None = None) -> list[str]:
    """Return one caption per photo, with "" for a photo without one, or [] if no photo has a caption.

    Args:
        files: The full locations of the files in the photos' folder.
        above: Captions from the metadata tables in parent folders, keyed by normalised photo location.

    Raises:
        ManifestError: The encoding of a caption file cannot be detected, or the folder's metadata table is invalid.
        StorageError: A file cannot be read.
    """
    caption_files = [file for file in files if has_ending(file, _ENDINGS) or is_metadata(file)]
    tabled = {**(above or {}), **metadata(filter(is_metadata, caption_files), photos)}
    if not caption_files and not tabled:
        return []
    files_by_name = {**{alike(file): file for file in caption_files}, **{file: file for file in caption_files}}

    def sidecar_of(photo: str) -> str | None:
        names = [stem + ending for ending in _ENDINGS for stem in (posixpath.splitext(photo)[0], photo)]
        return next((files_by_name[name] for name in [*names, *map(alike, names)] if name in files_by_name), None)

    sidecars = [sidecar_of(photo) for photo in photos]
    if not any(sidecars) and tabled.keys().isdisjoint(map(alike, photos)):
        return []
    with ThreadPoolExecutor(_THREADS) as pool:
        texts = pool.map(
            lambda photo, file: _read_caption_file(file) if file else tabled.get(alike(photo), ""), photos, sidecars
        )
        return [" ".join(text.split()) for text in texts]


def metadata(files: Iterable[str], photos: Iterable[str]) -> dict[str, str]:
    """Read tables such as `metadata.csv`, and map each photo's normalised location (see `alike`) to its caption.

    Args:
        photos: The photos that exist. A warning reports captions that match none of them.

    Raises:
        ManifestError: A table is invalid.
        StorageError: A table cannot be read.
    """
    by_photo: dict[str, str] = {}
    for file in files:
        try:
            for _, row in read_table(file, _MetadataColumns):
                if row.get("file_name") and UNSEEN not in row:
                    photo = alike(storage.join(posixpath.dirname(file), str(row["file_name"])))
                    by_photo[photo] = str(next((row[key] for key in _KEYS if row.get(key)), ""))
        except MissingColumn as error:  # The table is not about captions.
            _log.warning("%s; no caption is taken from it", error)
    if unmatched := sorted(by_photo.keys() - set(map(alike, photos))) if by_photo else []:
        _log.warning(
            "%d captions match no photo, such as the one for %s", len(unmatched), storage.public_name(unmatched[0])
        )
    return by_photo


def _read_caption_file(file: str) -> str:
    text = open_text(storage.read_bytes(file), storage.public_name(file)).read()
    if not file.lower().endswith(".json"):
        return text
    try:
        caption = _caption_from_json(json.loads(text))
    except (ValueError, RecursionError):
        caption = ""
    if not caption:
        _log.warning("%s is ignored: it has none of the keys %s", storage.public_name(file), ", ".join(_KEYS))
    return caption


def _caption_from_json(record: Any) -> str:
    texts = [record.get(key) for key in _KEYS] if isinstance(record, dict) else [record]
    return next((text for text in texts if isinstance(text, str)), "")
