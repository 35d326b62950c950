"""Read a directory with one subfolder of photos per person as if it were a manifest."""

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
from magicid.people.images.photo_formats import PHOTO_ENDINGS, RAW, RAW_ENDINGS, VIDEO, VIDEO_ENDINGS, has_ending
from magicid.people.lists._folder_media import ICLOUD_SUFFIX, select_photos, select_videos
from magicid.people.lists._sidecars import captions, is_metadata, metadata
from magicid.people.lists.mask_files import RENAME_ACTION, is_other_tools_mask, warn_of_unused_masks
from magicid.schema import Rejected

_SYSTEM_NAMES = ("@eaDir", "__MACOSX", "$RECYCLE.BIN", "System Volume Information", "Thumbs.db", "desktop.ini")
_DOWNLOAD_ACTION = "download them by right-clicking the folder in Finder"
_MAX_NAMES_SHOWN = 3  # videos in a warning
_log = logging.getLogger(__name__)


def is_folder(location: str) -> bool:
    """Return whether a path that looks like a file, such as `people.parquet`, is a folder. Raises StorageError."""
    fs, path = storage.open_fs(location)
    if isinstance(fs, LocalFileSystem):
        return os.path.isdir(path)
    return has_ending(path.rstrip("/"), (".parquet",)) and bool(fs.isdir(path))


def listing(location: str) -> list[str]:
    """Return the sorted locations of all files below a folder, following symlinks, or [] if the folder is missing.

    On a local disk, the result also includes empty subfolders and broken symlinks, with a trailing "/".

    Raises:
        StorageError: The folder cannot be listed.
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
    """Yield a record (id, photos, captions) for each person's folder, or a `Rejected` if the folder is unusable.

    Folders are sorted by name. Captions are read from sidecar files such as `1.txt`, or from a `metadata` table.

    Args:
        files: All files below `location`, as returned by `listing`.

    Raises:
        ManifestError: No subfolder has photos.
        StorageError: A caption cannot be read.
    """
    display_name = storage.public_name(location)
    folders: dict[str, list[str]] = {}
    loose_photos = 0
    metadata_files = list[str]()
    for file, path in zip(files, relative(location, files)):
        folder, _, name = path.rpartition("/")
        if not folder and is_metadata(path):
            metadata_files.append(file)
        if not is_system_file(path):
            loose_photos += not folder and has_ending(name, PHOTO_ENDINGS)
            if folder:
                folders.setdefault(folder, []).append(file)
    photos = {folder: select_photos(paths) for folder, paths in folders.items()}
    with_photos = {folder.partition("/")[0] for folder, paths in photos.items() if paths}
    photos |= {folder: select_videos(folders[folder]) for folder in folders.keys() - with_photos if "/" not in folder}
    if not any(photos.values()) and not any(map(_describe_placeholders, folders.values())):
        action = "pass its parent folder" if loose_photos else "check the location"
        if not loose_photos and any(has_ending(file, VIDEO_ENDINGS) for file in [location, *files]):
            action = "put each person's video into a folder with their id, and pass the parent of these folders"
        raise ManifestError(
            f"{display_name} is neither a manifest nor a folder with a folder of photos per person", action
        )
    if loose_photos:
        _log.warning("%s: %d photos are outside any person's folder and are ignored", display_name, loose_photos)
    metadata_captions = metadata(metadata_files, itertools.chain.from_iterable(photos.values()))
    parent_folders = {folder.rsplit("/", 1)[0] for folder, paths in photos.items() if paths and "/" in folder}
    for folder in sorted(folders):
        if photos[folder] and is_other_tools_mask(folder.partition("/")[2]):
            _log.warning("%s/%s: another tool's masks are not used; %s", display_name, folder, RENAME_ACTION)
        if photos[folder]:
            try:
                folder_captions = captions(photos[folder], folders[folder], metadata_captions)
            except ManifestError as error:  # A caption in an unknown encoding rejects only this person.
                yield Rejected("identity", folder, error.problem, error.action)
                continue
            warn_of_unused_files(f"{display_name}/{folder}", folders[folder])
            yield {"id": folder, "photos": photos[folder], "captions": folder_captions}
        elif folder not in parent_folders and "/" not in folder:
            name = f"{posixpath.basename(display_name.rstrip('/'))}/{folder}"
            yield Rejected("identity", folder, *explain_no_photo(name, folders[folder]))


def photos_of(location: str) -> tuple[list[str], list[str]]:
    """Return the photos in one person's folder and their captions. Both are empty if the folder does not exist.

    Raises:
        ManifestError: The encoding of a caption file cannot be detected.
        StorageError: The folder cannot be listed, or a caption cannot be read.
    """
    all_files = listing(location)
    files = [file for file, path in zip(all_files, relative(location, all_files)) if not is_system_file(path)]
    warn_of_unused_files(storage.public_name(location), files)
    photos = select_photos(files) or select_videos(files)
    return photos, captions(photos, files)


def relative(location: str, files: list[str]) -> list[str]:
    """Return the paths of files from `listing(location)` relative to `location`."""
    fs, root = storage.open_fs(location)
    prefix = str(root).rstrip("/")
    paths = files if isinstance(fs, LocalFileSystem) else [str(fs._strip_protocol(file)) for file in files]
    return [path.removeprefix(prefix).lstrip("/") for path in paths]


def is_system_file(path: str) -> bool:
    """Return whether a path is hidden or system-generated, such as a thumbnail cache.

    iCloud placeholders do not count as hidden, although their names start with a dot.
    """
    folder, _, name = path.rpartition("/")
    parts = [*folder.split("/"), name.removeprefix(".") if name.endswith(ICLOUD_SUFFIX) else name]
    return any(part.startswith(".") or part in _SYSTEM_NAMES for part in parts)


def warn_of_unused_files(folder: str, files: list[str]) -> None:
    """Warn that videos beside photos, iCloud placeholders and stray masks in a person's folder are not used."""
    warn_of_unused_masks(files)
    if placeholders := _describe_placeholders(files):
        _log.warning("%s: %s and are not used; %s", folder, placeholders, _DOWNLOAD_ACTION)
    videos = [posixpath.basename(file) for file in files if has_ending(file, VIDEO_ENDINGS)]
    if videos and not select_videos(files):
        names = ", ".join(videos[:_MAX_NAMES_SHOWN]) + (
            f" and {len(videos) - _MAX_NAMES_SHOWN} more" if len(videos) > _MAX_NAMES_SHOWN else ""
        )
        action = f"name them in a manifest's column photos, or {VIDEO.action}"
        _log.warning("%s: beside photos, videos are not used for training (%s); %s", folder, names, action)


def _describe_placeholders(files: Iterable[str]) -> str:
    """Return a message that counts the iCloud placeholders (such as `.1.heic.icloud`), or "" if there are none."""
    count = sum(file.endswith(ICLOUD_SUFFIX) for file in files)
    return f"{count} photos are iCloud placeholders" if count else ""


def explain_no_photo(name: str, files: list[str]) -> tuple[str, str]:
    """Return the problem and the next action for a person's folder or archive whose files include no photo."""
    if placeholders := _describe_placeholders(files):
        return f"{name} has no photo: {placeholders}", _DOWNLOAD_ACTION
    extensions = Counter(posixpath.splitext(file)[1].lower() for file in files if not file.endswith("/"))
    if not extensions:
        return f"{name} is empty, or a broken link", "put the person's photos there"
    contents = ", ".join(
        f"{count} {extension or 'without an extension'}" for extension, count in extensions.most_common(5)
    )
    raw = any(extension in RAW_ENDINGS for extension in extensions)
    action = RAW.action if raw else f"give the photos as {', '.join(PHOTO_ENDINGS[:4])} or another common format"
    if ".zip" in extensions:
        action = "unpack the zip archives that it holds, or name them in a manifest's column photos"
    return f"{name} has no photo in a supported format; it holds {contents}", action
