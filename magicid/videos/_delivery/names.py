"""Checks the file names of a batch's videos, so that none leaves the destination or replaces another."""

from __future__ import annotations

import re
import unicodedata

from magicid.errors import ManifestError

SUFFIX = ".mp4"
MAX_BYTES = 200  # File systems allow 255 bytes, and the temporary name of a write is longer than the final one.
_FORBIDDEN = re.compile(r'[\x00-\x1f\x7f-\x9f\ud800-\udfff\\:*?"<>|\[\]]')  # fsspec reads *, ? and [ as patterns.


def checked_file_name(name: str) -> str:
    """Return a user's file name with the ending `.mp4`. It may contain folders, which `/` separates.

    Raises:
        ManifestError: The name could leave the destination, or some file systems could not store it.
    """
    name = unicodedata.normalize("NFC", name.strip())
    *folders, _ = parts = name.split("/")
    action = "use a relative name such as spring/ada.mp4"
    if found := _FORBIDDEN.search(name):
        raise ManifestError(f"the file name contains {found[0]!r}", action)
    if len(name.removesuffix(SUFFIX).encode()) > MAX_BYTES:
        raise ManifestError(f"the file name is longer than {MAX_BYTES} bytes", "shorten it")
    if any(not part or part != part.strip(". ") for part in parts):
        raise ManifestError(f"a part of the file name {name!r} is empty, or starts or ends with a dot or space", action)
    if any(folder.lower().endswith(SUFFIX) for folder in folders):  # Another row's video could have that name.
        raise ManifestError(f"a folder in the file name {name!r} ends with {SUFFIX}", action)
    return name if name.lower().endswith(SUFFIX) else name + SUFFIX


def as_name_part(text: str) -> str:
    """Return a cell's text in a form that adds no folder and no forbidden character to a file name."""
    return _FORBIDDEN.sub("-", text).replace("/", "-").strip(". ")


def with_tag(name: str, tag: str) -> str:
    """Return a checked name that ends in `-<tag>.mp4`, shortening the original if necessary."""
    stem = name[: -len(SUFFIX)].encode()[: MAX_BYTES - len(tag) - 1].decode(errors="ignore")
    return f"{stem}-{tag}{SUFFIX}"


def file_key(name: str) -> str:
    """Return a value that is equal for two checked names if a file system that ignores case treats them as one."""
    return name.casefold()
