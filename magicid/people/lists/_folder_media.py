"""Selects the photos or the videos among a folder's files."""

from __future__ import annotations

import posixpath

from magicid.people.images.photo_formats import PHOTO_ENDINGS, RAW_ENDINGS, VIDEO_ENDINGS, has_ending
from magicid.people.lists.mask_files import is_mask

ICLOUD_SUFFIX = ".icloud"


def select_photos(files: list[str]) -> list[str]:
    """Return the files with a photo extension or, if there are none, those without any extension. Skip masks."""
    named = [file for file in files if has_ending(file, PHOTO_ENDINGS) and not is_mask(file)]
    return named or [file for file in files if not posixpath.splitext(file)[1] and not file.endswith("/")]


def select_videos(files: list[str]) -> list[str]:
    """Return a folder's videos, unless it has any photo, even an unreadable one. Phones export Live Photos that way."""
    if select_photos(files) or any(has_ending(file, (*RAW_ENDINGS, ICLOUD_SUFFIX)) for file in files):
        return []
    return [file for file in files if has_ending(file, VIDEO_ENDINGS)]
