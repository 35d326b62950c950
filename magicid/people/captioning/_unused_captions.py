"""Warns about caption files beside photos that a manifest lists one by one.

Only a photo folder or an archive supplies its caption files. If listed photos did too, the unchanged row of a person
whose training has started would gain captions, and would count as changed.
"""

from __future__ import annotations

import posixpath
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from magicid import storage
from magicid.errors import ManifestError, StorageError
from magicid.people.lists import _sidecars
from magicid.people.lists.photo_paths import path_comparison_key
from magicid.storage import public_name

_TABLES = ("metadata.csv", "metadata.jsonl", "metadata.json")
_MAX_BYTES = 10**7
_THREADS = 8  # Object stores have a high latency per request.


def unused_caption_warning(uncaptioned: Sequence[str]) -> str:
    """Return a warning if a file beside one of these photos holds its caption, and otherwise an empty string.

    The usual names are tried, because the photos' folder may be huge or may not be listable. Web addresses are
    skipped, because a server may answer any guessed name.
    """
    photos = [photo for photo in uncaptioned if not photo.lower().startswith(("http://", "https://"))]
    files = {file: [photo] for photo in photos for file in _sidecars.names_beside(photo)}
    files |= {posixpath.join(posixpath.dirname(photo), table): photos for photo in photos for table in _TABLES}
    with ThreadPoolExecutor(_THREADS) as pool:
        unused = {
            photo: file for file, found in zip(files, pool.map(_captioned, files, files.values())) for photo in found
        }
    if not unused:
        return ""
    photo, file = (posixpath.basename(public_name(location)) for location in next(iter(unused.items())))
    others = f" (and of {len(unused) - 1} more)" if len(unused) > 1 else ""
    return (
        f"the caption of {photo} in {file}{others} is not used, because the manifest lists single photos; "
        "name their folder in `photos` instead, or fill in `captions`"
    )


def _captioned(file: str, photos: Sequence[str]) -> list[str]:
    """Return those of the photos for which a file holds a caption. A missing or unreadable file holds none."""
    try:
        if storage.file_size(file) > _MAX_BYTES:
            return []
        if _sidecars.is_metadata(file):
            captions = dict(_sidecars.table_rows(file, None))
            return [photo for photo in photos if captions.get(path_comparison_key(photo))]
        return list(photos) if _sidecars.read_caption_file(file, None, warn=False).strip() else []
    except ManifestError, StorageError:
        return []
