"""Read the files in a zip archive in place, on a disk or at a URL, within limits on its entries and unpacked size.

Nothing is unpacked to disk, so an archive leaves no copy that a deletion would have to find.
"""

from __future__ import annotations

import io
import re
import stat
import zipfile
from collections import Counter
from contextlib import suppress
from typing import IO, cast

from magicid import storage
from magicid.errors import ManifestError
from magicid.people.lists._zip_errors import ENCRYPTED_FLAG, ZIP_DAMAGE
from magicid.people.lists.limits import MAX_ARCHIVE_BYTES, MAX_ARCHIVE_ENTRIES

_BLOCK_BYTES = 1 << 16  # the least that one request reads
_MAX_INDEX_BYTES = 1000 * MAX_ARCHIVE_ENTRIES  # An entry takes about 80 bytes and its name.
_UTF8_FLAG = 0x800
_UNSAFE_IN_LOCATION = re.compile(r"[\x00-\x1f\x7f?#%:]")
_SMALLER_ACTION = "make an archive with only the best photos; twenty are enough"
_AGAIN_ACTION = "download or create the archive again, as one file"


class Archive:
    """An open zip archive. Several threads may read from it.

    Attributes:
        display_name: The archive's location in messages.
        sizes: The unpacked size in bytes of each file, by its path in the archive. Links are left out.

    Raises:
        ManifestError: The archive is damaged or exceeds a limit. Only its index is read to decide this.
        StorageError: The archive cannot be read.
    """

    def __init__(self, location: str, size: int) -> None:
        self.display_name = storage.public_name(location)
        self._check_size(size, "has")
        file = _RangeReader(location, size)
        try:
            self._zip = zipfile.ZipFile(cast(IO[bytes], file))
        except _IndexTooLarge as error:
            raise self._too_many_entries() from error
        except ZIP_DAMAGE as error:
            problem = f"{self.display_name} is not a zip archive, or it is damaged or incomplete"
            raise ManifestError(problem, _AGAIN_ACTION) from error
        file.max_read_bytes = size
        entries = self._zip.infolist()
        if len(entries) > MAX_ARCHIVE_ENTRIES:
            raise self._too_many_entries()
        self._check_size(sum(entry.file_size for entry in entries), "unpacks to")
        self._entries = _by_unique_path(entries)
        self.sizes = {path: entry.file_size for path, entry in self._entries.items()}

    def check_readable(self, path: str) -> None:
        """Raise ManifestError if a file is missing, encrypted, or compressed with an unsupported method."""
        entry = self._entries.get(path)
        if entry is None:
            raise ManifestError(f"the archive {self.display_name} has no file {path}", "correct the name")
        if entry.flag_bits & ENCRYPTED_FLAG:
            raise ManifestError(
                f"the archive {self.display_name} is encrypted", "unpack it, or create it again without a password"
            )
        # zipfile puts no bound on the memory that its other methods use.
        if entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            # The type stubs omit `compressor_names`.
            method = zipfile.compressor_names.get(entry.compress_type, f"method {entry.compress_type}")  # type: ignore[attr-defined]
            raise ManifestError(
                f"the archive {self.display_name} is compressed with {method}, which is not supported",
                "unpack it, or create it again with the usual method, Deflate",
            )

    def read(self, path: str) -> bytes:
        """Return a file's content, which is never longer than `sizes` says. Raises ManifestError or StorageError."""
        self.check_readable(path)
        try:
            with self._zip.open(self._entries[path]) as stream:
                return stream.read(self.sizes[path])
        except ZIP_DAMAGE as error:
            raise ManifestError(f"{path} in the archive {self.display_name} is damaged", _AGAIN_ACTION) from error

    def _check_size(self, size: int, verb: str) -> None:
        if size > MAX_ARCHIVE_BYTES:
            limit = f"{MAX_ARCHIVE_BYTES / 1e9:g} GB"
            problem = f"the archive {self.display_name} {verb} {size / 1e9:.1f} GB, but the limit is {limit}"
            raise ManifestError(problem, _SMALLER_ACTION)

    def _too_many_entries(self) -> ManifestError:
        problem = f"the archive {self.display_name} has more than {MAX_ARCHIVE_ENTRIES:,} entries"
        return ManifestError(problem, _SMALLER_ACTION)


def _by_unique_path(entries: list[zipfile.ZipInfo]) -> dict[str, zipfile.ZipInfo]:
    """Map a path to each file. If a path repeats, the last file keeps it, and the others become `image (1).jpg` etc.

    Phones name every picked photo `image.jpg`. Repeated caption files get the same numbers as their photos.
    """
    files = [(path, entry) for entry in entries if (path := _path_of(entry))]
    by_path = dict(files)
    numbers: Counter[str] = Counter()
    for path, entry in files:
        unique = path
        while by_path.setdefault(unique, entry) is not entry:
            numbers[path] += 1
            folder, slash, name = path.rpartition("/")
            stem, dot, endings = name[1:].partition(".")  # A hidden file keeps its leading dot.
            unique = f"{folder}{slash}{name[0]}{stem} ({numbers[path]}){dot}{endings}"
    return by_path


def _path_of(entry: zipfile.ZipInfo) -> str:
    """Return an entry's path in a form that cannot lead out of the archive, or "" for a folder or a link."""
    name = entry.filename.replace("\\", "/")  # Windows PowerShell writes backslashes.
    if name.endswith("/") or stat.S_ISLNK(entry.external_attr >> 16):
        return ""
    if not entry.flag_bits & _UTF8_FLAG:
        with suppress(UnicodeError):  # macOS writes UTF-8 without saying so.
            name = name.encode("cp437").decode()
    return "/".join(part for part in _UNSAFE_IN_LOCATION.sub("_", name).split("/") if part not in ("", ".", ".."))


class _IndexTooLarge(Exception):
    """zipfile asked for an index that is too large to parse quickly."""


class _RangeReader(io.RawIOBase):
    """A seekable file that fetches only the bytes that are read. Unlike fsspec's files, it raises StorageError."""

    def __init__(self, location: str, size: int) -> None:
        self.max_read_bytes = _MAX_INDEX_BYTES
        self._location = location
        self._size = size
        self._position = 0
        self._block = b""
        self._block_start = 0

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        position = offset + (0, self._position, self._size)[whence]
        if position < 0:
            raise OSError("cannot seek before the start of the file")
        self._position = position
        return position

    def read(self, size: int = -1) -> bytes:
        start = self._position
        end = self._size if size < 0 else min(start + size, self._size)
        if end <= start:
            return b""
        if end - start > self.max_read_bytes:
            raise _IndexTooLarge
        if start < self._block_start or end > self._block_start + len(self._block):
            first = max(0, min(start, self._size - _BLOCK_BYTES))  # The index is at the end, and is read backwards.
            last = min(max(end, start + _BLOCK_BYTES), self._size)
            self._block = storage.read_range(self._location, first, last)
            # A web server without range requests sends the whole file.
            self._block_start = 0 if len(self._block) == self._size else first
        self._position = end
        return self._block[start - self._block_start : end - self._block_start]
