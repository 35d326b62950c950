"""Reads and writes the files of a batch's destination. Every method can raise StorageError."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace

from magicid import storage
from magicid._delivery import gallery, results
from magicid._delivery.names import checked_file_name, file_key
from magicid._delivery.results import VIDEOS, Receipt, Row
from magicid._threads import in_parallel
from magicid.errors import ManifestError, StorageError
from magicid.people.blocks import id_hash
from magicid.runs.directory import Run

TABLE, CSV, GALLERY = "results.parquet", "results.csv", "gallery.html"
SUMMARIES = (GALLERY, CSV, TABLE)
RUN_FILE = "run.json"
_HASH_LENGTH = 20  # of each person's hash in a receipt's name


@dataclass(frozen=True)
class Inventory:
    """What a destination holds of the videos that a job wants.

    Attributes:
        delivered: The receipts of the wanted videos that exist or were rejected, by key.
        occupied: The keys whose file name belongs to a file that magicid did not write. These rows must not run.
        outdated: The receipts to discard before generating, because their video is missing or an edited row needs
            its name.
        unlisted: The number of earlier videos that no row asks for. They stay.
    """

    delivered: dict[str, Receipt]
    occupied: set[str]
    outdated: list[Receipt]
    unlisted: int


@dataclass(frozen=True)
class Destination:
    """A folder or bucket prefix with the layout that `magicid._delivery` describes. Workers can receive a copy."""

    location: str

    @property
    def state(self) -> Run:
        """The folder of magicid's own files, in the form that leases and locks take."""
        return Run(self.path(".magicid"))

    def path(self, *parts: str) -> str:
        """Return the location of a file in the destination."""
        return storage.join(self.location, *parts)

    def deliver(self, receipt: Receipt, video: bytes) -> Receipt:
        """Store a video, and return its receipt with the hash. The receipt is written first, for a deletion to find."""
        receipt = replace(receipt, sha256=storage.sha256_bytes(video))
        staging = self.state.path("unfinished", _with_people("of", receipt))
        storage.write_bytes(self._receipt_file(receipt), json.dumps(asdict(receipt)).encode(), staging=staging)
        if not receipt.rejection:
            storage.write_bytes(self.path(VIDEOS, receipt.file), video, staging=staging)
        return receipt

    def delivered(self, receipt: Receipt) -> Receipt | None:
        """Return the stored receipt with the same key and people, or None if it or its video is missing."""
        stored = self._read_receipt(self._receipt_file(receipt))
        return stored if stored and (stored.rejection or storage.exists(self.path(VIDEOS, stored.file))) else None

    def discard(self, receipt: Receipt) -> None:
        """Remove a video, and then its receipt."""
        if not receipt.rejection:
            storage.remove(self.path(VIDEOS, receipt.file))
        storage.remove(self._receipt_file(receipt))

    def inventory(self, files: Mapping[str, str]) -> Inventory:
        """Compare the stored videos with the wanted ones, which `files` maps from key to name. Nothing is written."""
        stored, receipts = {*map(file_key, storage.list_relative(self.path(VIDEOS)))}, self.receipts()
        wanted = {*map(file_key, files.values())}
        delivered, outdated = {}, []
        for receipt in receipts:
            exists = not receipt.rejection and file_key(receipt.file) in stored
            if (exists or receipt.rejection) and files.get(receipt.key) == receipt.file:
                delivered[receipt.key] = receipt
            elif not exists or receipt.key in files or file_key(receipt.file) in wanted:
                outdated.append(receipt)
        foreign = stored - {file_key(receipt.file) for receipt in receipts if not receipt.rejection}
        occupied = {key for key, file in files.items() if file_key(file) in foreign}
        return Inventory(delivered, occupied, outdated, len(receipts) - len(delivered) - len(outdated))

    def receipts(self, identity_id: str = "") -> list[Receipt]:
        """Read all receipts, or only those of the videos that show one person."""
        files = [file for file in self._entries("receipts", identity_id) if file.endswith(".json")]
        return [receipt for receipt in in_parallel(self._read_receipt, files) if receipt]

    def pinned_versions(self, identity_id: str) -> dict[str, str]:
        """Return the versions that an earlier job chose for a person, by the alias that the rows named."""
        file = self._versions_file(identity_id)
        return dict(storage.read_json(file)) if storage.exists(file) else {}

    def pin_versions(self, identity_id: str, versions: Mapping[str, str]) -> None:
        """Store the result of `pinned_versions` for a resumed job."""
        storage.write_json(self._versions_file(identity_id), dict(versions))

    def remove_videos_of(self, identity_id: str) -> list[Receipt]:
        """Remove a person's videos, including those shared with others, and their pins. Return the videos' receipts."""
        receipts = self.receipts(identity_id)
        in_parallel(self.discard, receipts)
        in_parallel(storage.remove, [*self._entries("unfinished", identity_id), self._versions_file(identity_id)])
        return [receipt for receipt in receipts if not receipt.rejection]

    def write_results(self, rows: Sequence[Row]) -> None:
        """Write both tables and the gallery. The caller holds the lock of `state`."""
        self.remove_summaries([GALLERY, CSV])  # After an interruption, they must not hold rows that the table lacks.
        storage.remove_partials(self.path(TABLE))
        storage.write_table(self.path(TABLE), rows, results.schema_of(rows))
        storage.write_bytes(self.path(CSV), results.to_csv(rows))
        storage.write_bytes(self.path(GALLERY), gallery.render(rows).encode())

    def remove_summaries(self, names: Iterable[str] = SUMMARIES) -> None:
        """Remove files that hold everyone's rows, with their unfinished writes."""
        for name in names:
            storage.remove_partials(self.path(name))
            storage.remove(self.path(name))

    def _entries(self, folder: str, identity_id: str) -> list[str]:
        """List a folder of `state`. With an id, list only the entries whose name has that person's hash."""
        mark = _mark(identity_id) if identity_id else ""
        return [self.state.path(folder, name) for name in storage.list_names(self.state.path(folder)) if mark in name]

    def _read_receipt(self, file: str) -> Receipt | None:
        try:
            receipt = Receipt(**storage.read_json(file))
            # Others may write to the destination, and a deletion removes the paths that a receipt gives.
            if checked_file_name(receipt.file) != receipt.file or self._receipt_file(receipt) != file:
                raise ValueError(receipt.file)
        except StorageError as error:
            if storage.is_missing(error):  # A deletion has just removed it.
                return None
            raise
        except (TypeError, ValueError, AttributeError, ManifestError) as error:
            raise StorageError(f"{storage.public_name(file)} is damaged", "remove it and its video") from error
        return receipt

    def _receipt_file(self, receipt: Receipt) -> str:
        return self.state.path("receipts", f"{_with_people(receipt.key, receipt)}.json")

    def _versions_file(self, identity_id: str) -> str:
        return self.state.path("versions", f"{id_hash(identity_id)}.json")


def _with_people(name: str, receipt: Receipt) -> str:
    """Add the people's hashes to a name, so that a deletion finds a person's files without reading everyone's."""
    return name + "".join(map(_mark, receipt.people))


def _mark(identity_id: str) -> str:
    return f"-{id_hash(identity_id)[:_HASH_LENGTH]}"
