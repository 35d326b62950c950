"""A folder with a folder of photos for each person: who they are, and who has a folder and no photo that is read."""

from __future__ import annotations

import itertools
import logging
import os
import posixpath
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from fsspec.implementations.local import LocalFileSystem

from magicid import storage
from magicid.errors import ManifestError
from magicid.people.lists.sidecars import captions, is_metadata, metadata
from magicid.people.photo_formats import PHOTO_ENDINGS, RAW, RAW_ENDINGS, has_ending
from magicid.schema import Rejected

_MACHINES_OWN = ("@eaDir", "__MACOSX", "$RECYCLE.BIN", "System Volume Information", "Thumbs.db", "desktop.ini")
_IN_ICLOUD, _DOWNLOAD = ".icloud", "download them, in Finder with a right click on the folder"
_VIDEO_ENDINGS = (".mp4", ".mov", ".m4v", ".mkv", ".webm", ".avi")
_NAMED = 3  # videos in a warning
_log = logging.getLogger(__name__)


def is_folder(location: str) -> bool:
    """Whether a location that is named like a file is a folder, such as one of Parquet parts. Raises StorageError."""
    fs, path = storage.open_fs(location)
    if isinstance(fs, LocalFileSystem):
        return os.path.isdir(path)
    return has_ending(path.rstrip("/"), (".parquet",)) and bool(fs.isdir(path))


def listing(location: str) -> list[str]:
    """Sorted full locations of the files below a folder, also behind links; [] where it is missing.

    On a disk, a folder in it without files and a link to nothing are there too, and end with "/".

    Raises:
        StorageError: it cannot be listed.
    """
    fs, path = storage.open_fs(location)
    if not isinstance(fs, LocalFileSystem):
        return storage.list_files(location)
    if not os.path.isdir(path):
        return []
    files = storage.list_relative(path)
    empty = {*storage.list_names(path)} - {file.split("/")[0] for file in files}
    return sorted(storage.join(path, name) for name in [*files, *(f"{name}/" for name in empty)])


def people(location: str, files: list[str]) -> Iterator[dict[str, Any] | Rejected]:
    """A record with id, photos and captions for each person's folder, by name; and who has no photo that is read.

    Captions are those that `sidecars` finds beside the photos.

    Args:
        files: the `listing` of the location.

    Raises:
        ManifestError: no folder in it has photos.
        StorageError: a caption cannot be read.
    """
    shown = storage.public_name(location)
    folders: dict[str, list[str]] = {}
    loose, above = 0, list[str]()
    for file, path in zip(files, relative(location, files)):
        folder, _, name = path.rpartition("/")
        if not folder and is_metadata(path):
            above.append(file)
        if not _is_machines_own(path):
            loose += not folder and has_ending(name, PHOTO_ENDINGS)
            if folder:
                folders.setdefault(folder, []).append(file)
    photos = {folder: _photos(found) for folder, found in folders.items()}
    if not any(photos.values()) and not any(map(_in_icloud, folders.values())):
        action = "name the folder above it" if loose else "check the location"
        raise ManifestError(f"{shown} is neither a manifest nor a folder with a folder of photos per person", action)
    if loose:
        _log.warning("%s: %d photos lie in no person's folder and are not used", shown, loose)
    listed = metadata(above, itertools.chain.from_iterable(photos.values()))
    inner = {folder.rsplit("/", 1)[0] for folder, found in photos.items() if found and "/" in folder}
    for folder in sorted(folders):
        if photos[folder]:
            try:
                found = captions(photos[folder], folders[folder], listed)
            except ManifestError as error:  # one caption in an unknown code page ends nobody else
                yield Rejected("identity", folder, error.problem, error.action)
                continue
            _warn_of_unused_files(f"{shown}/{folder}", folders[folder])
            yield {"id": folder, "photos": photos[folder], "captions": found}
        elif folder not in inner and "/" not in folder:
            yield _without_photos(shown, folder, folders[folder])


def photos_of(location: str) -> tuple[list[str], list[str]]:
    """The photos of one person's folder, and their captions as `people` has them; none where it is no folder.

    Raises:
        ManifestError: a caption is in no encoding that can be told.
        StorageError: the folder cannot be listed, or a caption not be read.
    """
    found = listing(location)
    files = [file for file, path in zip(found, relative(location, found)) if not _is_machines_own(path)]
    _warn_of_unused_files(storage.public_name(location), files)
    photos = _photos(files)
    return photos, captions(photos, files)


def relative(location: str, files: list[str]) -> list[str]:
    """Listed files relative to the location they were listed from."""
    fs, root = storage.open_fs(location)
    below = str(root).rstrip("/")
    paths = files if isinstance(fs, LocalFileSystem) else [str(fs._strip_protocol(file)) for file in files]
    return [path.removeprefix(below).lstrip("/") for path in paths]


def _is_machines_own(path: str) -> bool:
    """Whether a file or a folder above it is hidden, or a machine's own, such as its thumbnails; no placeholder is."""
    folder, _, name = path.rpartition("/")
    parts = [*folder.split("/"), name.removeprefix(".") if name.endswith(_IN_ICLOUD) else name]
    return any(part.startswith(".") or part in _MACHINES_OWN for part in parts)


def _photos(files: list[str]) -> list[str]:
    """The photos of a folder: by their endings, or those without any where no file has one."""
    named = [file for file in files if has_ending(file, PHOTO_ENDINGS)]
    return named or [file for file in files if not posixpath.splitext(file)[1] and not file.endswith("/")]


def _warn_of_unused_files(folder: str, files: list[str]) -> None:
    """Log the files in a person's folder that a user may expect to be trained on, but that are ignored."""
    if waiting := _in_icloud(files):
        _log.warning("%s: %s and are not used; %s", folder, waiting, _DOWNLOAD)
    if videos := [posixpath.basename(file) for file in files if has_ending(file, _VIDEO_ENDINGS)]:
        names = ", ".join(videos[:_NAMED]) + (f" and {len(videos) - _NAMED} more" if len(videos) > _NAMED else "")
        _log.warning("%s: videos are not used for training (%s); export frames as photos to use them", folder, names)


def _in_icloud(files: Iterable[str]) -> str:
    """How many photos of a folder are only promised: `.1.heic.icloud` stands for 1.heic. "" for none."""
    count = sum(file.endswith(_IN_ICLOUD) for file in files)
    return f"{count} photos are placeholders of iCloud" if count else ""


def _without_photos(shown: str, folder: str, files: list[str]) -> Rejected:
    """Why a person's folder gives nobody."""
    name = f"{posixpath.basename(shown.rstrip('/'))}/{folder}"
    if waiting := _in_icloud(files):
        return Rejected("identity", folder, f"{name} has no photo: {waiting}", _DOWNLOAD)
    endings = Counter(posixpath.splitext(file)[1].lower() for file in files if not file.endswith("/"))
    if not endings:
        return Rejected("identity", folder, f"{name} is empty, or a link to nothing", "put the person's photos there")
    held = ", ".join(f"{count} {ending or 'without an ending'}" for ending, count in endings.most_common(5))
    raw = any(ending in RAW_ENDINGS for ending in endings)
    action = RAW.action if raw else f"give the photos as {', '.join(PHOTO_ENDINGS[:4])} or another usual format"
    return Rejected("identity", folder, f"{name} has no photo that is read; its files are {held}", action)
