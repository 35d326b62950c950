"""Split a manifest's `photos` cell into paths, and resolve paths that were copied from Windows, macOS or a browser."""

from __future__ import annotations

import ast
import json
import os
import posixpath
import re
import unicodedata
from contextlib import suppress
from typing import Any
from urllib.parse import unquote, urlsplit

from magicid.errors import ManifestError
from magicid.people.images.photo_formats import PHOTO_ENDINGS, has_ending
from magicid.storage import join

MOST_PHOTOS = 10_000  # per person; photo_choice.py opens only a sample of them
LONGEST_PATH = 16_000  # characters; signed URLs have up to four thousand
_FILE_ENDINGS = (*PHOTO_ENDINGS, ".zip")

# A comma or bar can be part of a name ("Miller, Ann 1.jpg"), so it separates photos only after a file extension or
# before a URL.
_SEPARATOR = re.compile(
    rf"\s*[;\r\n]\s*|(?:{'|'.join(f'(?<={re.escape(ending)})' for ending in _FILE_ENDINGS)})[\"']?\s*[,|]\s*"
    r"|\s*[,|]\s*(?=[a-z][a-z0-9+.-]*://)",
    re.IGNORECASE,
)
_SIMPLE_PATH = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_./-]{0,1000}")  # a relative path that needs no cleaning
_WINDOWS = re.compile(r"(?:file:)?/*[a-z]:[\\/]|\\\\", re.IGNORECASE)
_NEEDS_PARSING = re.compile(r"[,|\r\n\[]")  # signs that a cell is more than a list separated by ";"
_QUOTES = "\"'“”„"
# Paths that are copied from a web page or from Windows Explorer can start with invisible characters.
_SURROUNDING = (
    f" \t\r\n\xa0{_QUOTES}\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\u2066\u2067\u2068\u2069\ufeff"
)
_ATTACHMENT_URL = re.compile(r"\((\w+://[^\s()]+)\)")  # Airtable's "1.png (https://...)"


def split_photos(value: Any) -> list[str]:
    """Return the photo paths in a cell.

    Args:
        value: A list, a Python or JSON list literal, or text. In text, ";" and line breaks separate the photos, and so
            do commas and bars that cannot be part of a file name.

    Raises:
        ManifestError: The value is empty, ambiguous or of another type, or it names too many photos.
    """
    if isinstance(value, str):
        value = _split(value.strip())
    elif isinstance(value, list):  # merged photo columns, or a list from Parquet or JSON
        value = [photo for photo in value if photo is not None and photo != ""]
    if value is None or value == []:
        raise ManifestError("it has no photos", 'list the files in the column photos; in CSV, separate them with ";"')
    if not isinstance(value, list) or not all(isinstance(photo, str) for photo in value):
        raise ManifestError(
            f"photos {short(value)} is not a list of paths", 'list the files; in CSV, separate them with ";"'
        )
    check_photo_count(len(value))
    return value


def check_photo_count(count: int) -> None:
    """Raise ManifestError if a person has more than `MOST_PHOTOS` photos."""
    if count > MOST_PHOTOS:
        raise ManifestError(f"it has {count} photos, more than {MOST_PHOTOS}", "keep the best; twenty are enough")


def locate(photo: str, base: str) -> str:
    """Return the full location of a photo. A relative path is resolved against `base`, the manifest's folder.

    Raises:
        ManifestError: The path is a Windows drive or network path, or it is too long.
    """
    if _SIMPLE_PATH.fullmatch(photo):
        return f"{(base or '.').rstrip('/')}/{photo}"
    photo = photo.strip(_SURROUNDING)
    if attached := _attachment_urls(photo):
        return attached[0]
    if len(photo) > LONGEST_PATH:
        raise ManifestError(f"photos {short(photo)} has more than {LONGEST_PATH} characters", "give a shorter one")
    if photo.lower().startswith("file://") and "%" in photo:
        photo = unquote(urlsplit(photo).path)
    if _WINDOWS.match(photo):
        raise ManifestError(
            f"photos {short(photo)} is a Windows path, which the cluster's nodes cannot read",
            "copy the photos next to the manifest, and use paths relative to it",
        )
    if "://" in photo:
        return photo
    photo = photo.replace("\\", "/")
    located = join(base or ".", os.path.expanduser(photo) if photo.startswith("~/") else photo)
    # Skip the disk lookup for plain paths; there can be millions.
    is_plain = located.isascii() and not re.search("[ %]", located)
    return located if "://" in located or is_plain else as_on_disk(located)


def as_on_disk(path: str) -> str:
    """Return a local path with the spelling that its file has on disk.

    If the path does not exist, look for a file whose name differs only in case, whitespace, Unicode form or escapes
    such as %20. If there is no such file, return the path unchanged.
    """
    parent, name = posixpath.split(path.rstrip("/"))
    if not name or os.path.lexists(path):
        return path
    folder = as_on_disk(parent)
    spellings = (path_comparison_key(name), path_comparison_key(unquote(name)))
    with suppress(OSError):
        matches = [entry for entry in sorted(os.listdir(folder or ".")) if path_comparison_key(entry) in spellings]
        return posixpath.join(folder, matches[0]) if matches else path
    return path


def path_comparison_key(path: str) -> str:
    """Normalise a path so that its spellings on different systems compare equal.

    macOS decomposes accented letters and puts thin spaces into names. Windows uses backslashes and ignores case. Text
    that is copied from a web page can contain invisible characters.
    """
    if not path.isascii():
        path = "".join(x for x in unicodedata.normalize("NFC", path) if unicodedata.category(x) != "Cf")
    return posixpath.normpath(" ".join(path.replace("\\", "/").split())).casefold()


def short(value: Any) -> str:
    """Return the `repr` of a value, truncated for use in a message."""
    text = repr(value)
    return text if len(text) <= 120 else f"{text[:100]}..."


def parse_list_literal(text: str) -> list[Any] | None:
    """Parse a cell as a Python, JSON or NumPy (no commas) list literal. Return None if it is not such a list."""
    if text[:1] != "[" or text[-1:] != "]":
        return None
    with_commas = re.sub(r"(['\"])\s+(?=['\"])", r"\1, ", text)
    for parse, source in ((json.loads, text), (ast.literal_eval, with_commas)):
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            value = parse(source)
            return value if isinstance(value, list) else None
    return None


def _split(text: str) -> list[Any]:
    if not _NEEDS_PARSING.search(text):
        return [part.strip() for part in text.split(";") if part.strip()]
    if (items := parse_list_literal(text)) is not None:
        return items
    if attached := _attachment_urls(text):
        return attached
    parts = [part.strip() for part in _SEPARATOR.split(text) if part.strip(f" {_QUOTES}")]
    for part in parts:
        if re.search(r"[,|]", part) and "://" not in part and not has_ending(part.strip(_QUOTES), _FILE_ENDINGS):
            raise ManifestError(f"photos {short(part)} may be one photo or several", "separate the photos with ;")
    return parts


def _attachment_urls(text: str) -> list[str]:
    """Return the URLs from text that consists only of "name (URL)" entries, or [] for any other text."""
    *parts, last = _ATTACHMENT_URL.split(text)
    return [] if last.strip() or any("://" in name for name in parts[::2]) else parts[1::2]
