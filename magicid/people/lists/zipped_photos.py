"""Replace the zip archives that a manifest row names with the photos and captions in them."""

from __future__ import annotations

import itertools
import os
from dataclasses import replace

from magicid.errors import ManifestError, StorageError
from magicid.people.lists import _sidecars, folders, photo_files
from magicid.people.lists._folder_media import select_videos
from magicid.people.lists.archives import Archive
from magicid.people.lists.limits import MAX_ARCHIVE_CAPTION_BYTES
from magicid.people.lists.photo_paths import check_photo_count
from magicid.people.lists.rows import ManifestRow
from magicid.people.lists.tables import ARCHIVE_ENDINGS, is_packed
from magicid.storage import errors as storage_errors
from magicid.storage import public_name


def expand_archives(row: ManifestRow) -> ManifestRow:
    """Return the row with each archive's photos in the archive's place. A missing archive stays, like a missing photo.

    The row's caption for an archive applies to the photos that have no caption in it.

    Raises:
        ManifestError: An archive is damaged, encrypted, unreadable, beyond a limit, without photos, or not a zip file.
        StorageError: The storage is unavailable for now.
    """
    if not names_archive(row):
        return row
    photos: list[tuple[str, str]] = []
    for location, given in itertools.zip_longest(row.photos, row.captions, fillvalue=""):
        contents = _contents(location) if _is_archive_name(location) else None
        photos += [(photo, caption or given) for photo, caption in contents or [(location, "")]]
        check_photo_count(len(photos))
    captions = [caption for _, caption in photos]
    return replace(row, photos=[photo for photo, _ in photos], captions=captions if any(captions) else [])


def names_archive(row: ManifestRow) -> bool:
    """Return whether a row names an archive instead of the photos in it."""
    return any(map(_is_archive_name, row.photos))


def _is_archive_name(location: str) -> bool:
    name = photo_files.split_query(location)[0] if "?" in location else location  # There can be millions of photos.
    return name.lower().endswith(ARCHIVE_ENDINGS) and not os.path.isdir(name)


def _contents(location: str) -> list[tuple[str, str]] | None:
    """Return the location and the caption of each photo in an archive, or None if there is no such file."""
    if not photo_files.split_query(location)[0].lower().endswith(".zip"):
        raise ManifestError(
            f"{public_name(location)} is an archive of a kind that is not supported",
            "unpack it and name the folder, or use a zip archive",
        )
    try:
        archive = photo_files.open_archive(location)
        if archive is None:
            return None
        return [(photo_files.location_in(location, path), caption) for path, caption in _photos_in(archive)]
    except StorageError as error:
        if storage_errors.transient(error):
            raise
        raise ManifestError(error.problem, error.action) from error  # One person's archive must not stop the others.


def _photos_in(archive: Archive) -> list[tuple[str, str]]:
    """Return the path and the caption of each photo in an archive, by the rules for a person's folder."""
    prefix = f"{archive.display_name}/"  # Warnings about captions then name the archive.
    paths = {prefix + path: path for path in sorted(archive.sizes) if not folders.is_system_file(path)}
    files = list(paths)
    photos = folders.select_photos(files) or select_videos(files)
    if not photos:
        name = f"the archive {archive.display_name}"
        if not files:
            raise ManifestError(f"{name} is empty", "put the person's photos into it")
        raise ManifestError(*folders.explain_no_photo(name, files))
    for photo in photos:
        archive.check_readable(paths[photo])
    caption_bytes = sum(archive.sizes[paths[file]] for file in files if _sidecars.may_hold_captions(file))
    if caption_bytes > MAX_ARCHIVE_CAPTION_BYTES:
        raise ManifestError(
            f"the archive {archive.display_name} holds more than {MAX_ARCHIVE_CAPTION_BYTES / 1e6:g} MB of text files",
            "leave only photos and their captions in it",
        )
    folders.warn_of_unused_files(archive.display_name, files)

    def read(file: str) -> bytes:
        data = archive.read(paths[file])
        if _sidecars.is_metadata(file) and is_packed(file, data):  # It would escape the limit above.
            raise ManifestError(f"{file} is not a plain text table", "in an archive, save captions as CSV or JSON")
        return data

    captions = _sidecars.captions(photos, files, read=read)
    return list(itertools.zip_longest((paths[photo] for photo in photos), captions, fillvalue=""))
