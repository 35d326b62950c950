"""Compares a destination's receipts and requested names with its files, which users may have moved or changed.

The destination is the output folder of a batch of videos. A receipt is the stored record of one video's name, size and
hash, under a key that identifies its request.

The dry run, the resume, the results and a deletion all rely on this comparison. It writes nothing.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from magicid import storage
from magicid.errors import StorageError
from magicid.storage import errors as storage_errors
from magicid.storage._file_details import sizes_and_fingerprints
from magicid.utils._threads import in_parallel
from magicid.videos._delivery.destination import STATE, SUMMARIES, Destination
from magicid.videos._delivery.names import file_key
from magicid.videos._delivery.results import VIDEOS, Receipt


@dataclass(frozen=True, slots=True)
class Video:
    """What has become of a receipt's video. Paths are relative to the destination.

    Attributes:
        copies: The files with the delivered content. The original comes first if it is still there.
        changed_sha256: The hash of the file under the video's name, if that file matches no receipt.
    """

    receipt: Receipt
    copies: Sequence[str] = ()
    changed_sha256: str = ""

    @property
    def path(self) -> str | None:
        """The file that the results name, or None if there is none."""
        if self.copies:
            return self.copies[0]
        return self.receipt.path if self.changed_sha256 else None

    @property
    def is_lost(self) -> bool:
        """Whether a user has deleted the video, or has moved it out of the destination."""
        return self.receipt.is_stored and not self.receipt.rejection and self.path is None


class RowFiles(NamedTuple):
    """What the destination holds for a row. If no field is set, the row's video is new.

    Attributes:
        kept: The row's own video or rejection.
        replaces: The unchanged earlier video that has the row's file name.
        is_occupied: Whether that name belongs to a file that a user has put there or changed.
    """

    kept: Video | None = None
    replaces: Receipt | None = None
    is_occupied: bool = False


class Inventory:
    """The files of a destination, matched with receipts by size and hash. Its methods can raise StorageError.

    Args:
        finds_copies: Whether to hash every file that has the size of a video. Otherwise a file with the expected name
            and size is not read, so that a resume does not download the batch. With it, a file that cannot be read is
            noted instead of raising an error.
        earlier: An inventory of the same destination, whose hashes are reused for the unchanged files.

    Attributes:
        sizes: The bytes of each file by its path, without magicid's own files.
        videos: The state of each receipt's video, by key.
        unreadable: Why a file that may be one of the videos could not be read, by its path.
    """

    def __init__(
        self,
        destination: Destination,
        receipts: Iterable[Receipt],
        *,
        finds_copies: bool = False,
        earlier: Inventory | None = None,
    ) -> None:
        self._destination = destination
        self._finds_copies = finds_copies
        self._files = _list_files(destination)
        self._hashes: dict[str, str] = earlier._hashes_of(self._files) if earlier else {}
        self.sizes = {path: size for path, (size, _) in self._files.items()}
        self.unreadable: dict[str, str] = {}
        self.videos = {receipt.key: Video(receipt) for receipt in receipts}
        written = [video.receipt for video in self.videos.values() if not video.receipt.rejection]
        self.videos |= self._locate(written, {} if finds_copies else self._untouched(written), finds_copies)

    def has(self, key: str) -> bool:
        """Return whether the video with this key exists or was rejected."""
        video = self.videos.get(key)
        return video is not None and bool(video.path or video.receipt.rejection)

    def is_touched(self, key: str) -> bool:
        """Return whether a user has changed or moved the video with this key. This may read its file."""
        video = self.videos.get(key)
        if video is None or video.path is None:
            return False
        if video.path != video.receipt.path:
            return True
        self._read_hashes([video.path])  # An edit may have kept the size.
        return self._hashes[video.path] != video.receipt.sha256

    def unconfirmed(self) -> list[Receipt]:
        """Return the receipts of the videos that exist, although their workers died before they could record that."""
        found = (video.receipt for video in self.videos.values() if video.copies)
        return [receipt for receipt in found if not receipt.is_stored and not receipt.is_superseded]

    def receipt_at(self, file: str) -> Receipt | None:
        """Return the receipt of the video that now has a name in `videos/`."""
        return self._receipts_by_name.get(file_key(f"{VIDEOS}/{file}"))

    def compare(self, files: Mapping[str, str]) -> dict[str, RowFiles]:
        """Return what the destination holds for each wanted video. `files` maps their keys to their names."""
        paths = {file_key(path): path for path in self.sizes}
        taken = {key: paths.get(file_key(f"{VIDEOS}/{file}")) for key, file in files.items() if not self.has(key)}
        self._read_hashes(filter(None, taken.values()))

        def files_of(key: str) -> RowFiles:
            if self.has(key):
                return RowFiles(kept=self.videos[key])
            if (path := taken[key]) is None:
                return RowFiles()
            earlier = self.receipt_at(files[key])
            if earlier is None or earlier.is_superseded or earlier.key in files:
                return RowFiles(is_occupied=True)
            is_untouched = earlier.path == path and earlier.sha256 == self._hashes[path]
            return RowFiles(replaces=earlier) if is_untouched else RowFiles(is_occupied=True)

        return {key: files_of(key) for key in files}

    @cached_property
    def _receipts_by_name(self) -> dict[str, Receipt]:
        videos = sorted(self.videos.values(), key=lambda video: video.receipt.is_stored)
        return {file_key(path): video.receipt for video in videos for path in video.copies}

    def _hashes_of(self, files: Mapping[str, tuple[int, str]]) -> dict[str, str]:
        """Return the known hashes of the files that are the same in a later listing."""
        return {path: found for path, found in self._hashes.items() if found and files.get(path) == self._files[path]}

    def _untouched(self, receipts: Sequence[Receipt]) -> dict[str, str]:
        """Return the presumed hash of each file whose name and size fit exactly one receipt."""
        present = [each for each in receipts if each.path in self.sizes and each.size in (None, self.sizes[each.path])]
        claims = Counter(each.path for each in present)
        return {each.path: each.sha256 for each in present if each.is_stored and claims[each.path] == 1}

    def _locate(self, receipts: Sequence[Receipt], presumed: Mapping[str, str], finds_copies: bool) -> dict[str, Video]:
        self._read_hashes({each.path for each in receipts if each.path in self.sizes} - presumed.keys())
        hashes = {**presumed, **self._hashes}
        sought_sizes: set[int | None] = set()
        for each in receipts:
            if hashes.get(each.path) != each.sha256:
                if finds_copies or each.is_stored or not each.is_superseded:
                    sought_sizes.add(each.size)
            elif finds_copies:
                sought_sizes.add(self.sizes[each.path])
        self._read_hashes(path for path, size in self.sizes.items() if size in sought_sizes)
        if None in sought_sizes:
            self._read_hashes(path for path, size in self.sizes.items() if size and path not in presumed)
        hashes |= self._hashes

        originals = {each.path for each in receipts if hashes.get(each.path) == each.sha256}
        elsewhere = defaultdict(list)
        for path in sorted(hashes.keys() - originals):
            elsewhere[hashes[path]].append(path)
        delivered = {each.sha256 for each in receipts}
        videos = {}
        for each in receipts:
            found = hashes.get(each.path, "")
            original = [each.path] if found == each.sha256 else []
            is_changed = each.is_stored and found not in delivered
            videos[each.key] = Video(each, original + elsewhere.get(each.sha256, []), found if is_changed else "")
        return videos

    def _read_hashes(self, paths: Iterable[str]) -> None:
        unread = sorted({*paths} - self._hashes.keys())
        self._hashes.update(zip(unread, in_parallel(self._read_hash, unread)))

    def _read_hash(self, path: str) -> str:
        try:
            return storage.sha256_stream(self._destination.path(path))
        except StorageError as error:
            if storage.is_missing(error):  # It has been moved since the listing.
                return ""
            if self._finds_copies and not storage_errors.transient(error):
                self.unreadable[path] = error.problem
                return ""
            raise


def _list_files(destination: Destination) -> dict[str, tuple[int, str]]:
    files = sizes_and_fingerprints(destination.location)
    return {path: details for path, details in files.items() if path.partition("/")[0] not in ("", STATE, *SUMMARIES)}
