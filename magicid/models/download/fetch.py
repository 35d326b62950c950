"""Downloads a published model, converts it to the format that magicid loads, and records where it came from."""

from __future__ import annotations

import logging
import shutil
from dataclasses import dataclass
from pathlib import Path

from magicid import storage
from magicid.errors import BackboneError
from magicid.models.download import classifiers, hash_record, hub, packs
from magicid.models.download.filling import fill, place
from magicid.models.download.sources import Source
from magicid.models.inspection.files import UPLOADING, Files
from magicid.models.inspection.loaders import check_model
from magicid.models.record import RECORD, file_hashes
from magicid.recipe.clips import EXTRA_MODELS

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class DownloadSize:
    """The number of bytes that a model download still has to transfer and store.

    Attributes:
        download: The size of the files that are still missing.
        disk: The additional disk space required. It is smaller than `download` if partial files will be replaced.
    """

    download: int
    disk: int


def remaining_download(source: Source, folder: Path) -> DownloadSize:
    """Return the download size and the disk space still needed to complete a model in `folder`.

    Both are computed from the file sizes that the publisher reports.

    Raises:
        BackboneError: The publisher cannot be queried, or the model's type does not suit its recipe key.
    """
    working = place(folder)
    if source.file:
        file = working / source.file
        downloaded = sum(part.stat().st_size for part in (file, packs.partial_of(file)) if part.exists())
        missing = max(0, packs.size(source.url) - downloaded)
        return DownloadSize(missing, missing)
    if source.repository:
        snapshots = [hub.list_model_files(source.repository)]
        if source.key in classifiers.KEYS:
            classifiers.check_repository(source.repository)
        else:
            hub.check_kind(source.key, snapshots[0], source.kind)
        if source.key.startswith(EXTRA_MODELS) and snapshots[0].omitted:  # Only the reward knows which files it reads.
            _log.warning(
                "the download of %s leaves out %s: if the reward loads any of them, download the repository yourself "
                "and set %s to that folder",
                source.repository,
                ", ".join(snapshots[0].omitted),
                source.key,
            )
    else:
        snapshots = [hub.look_at_file(file) for file in source.hub_files]
    missing = sum(hub.missing_bytes(snapshot, working) for snapshot in snapshots)
    return DownloadSize(missing, missing - sum(file.stat().st_size for file in hub.cut_files(working)))


def fetch(source: Source, folder: Path) -> None:
    """Download a published model into a folder. Complete files are kept, so an interrupted download resumes.

    Raises:
        BackboneError: The download fails, the downloaded model fails validation, or the folder is not writable.
    """

    def make(working: Path) -> None:
        if source.repository:
            from_hub(source.repository, working, source.licence)
        elif source.hub_files:
            _download_hub_files(source, working)
        else:
            _download_from_url(source, working)
        _check(source.key, working, source.kind)

    fill(folder, source.origin, lambda: is_complete(source.key, folder, source.kind), make)


def is_complete(key: str, location: str | Path, kind: str) -> bool:
    """Return whether a folder holds the whole model that a recipe key, or one of `classifiers.KEYS`, needs.

    Raises:
        StorageError: The object store is unavailable.
    """
    try:
        _check(key, location, kind)
    except BackboneError:
        return False
    return True


def _check(key: str, location: str | Path, kind: str) -> None:
    if key in classifiers.KEYS:
        classifiers.check_folder(key, location)
    else:
        check_model(key, location, kind)


def from_hub(repository: str, working: Path, licence: str = "") -> None:
    """Download a Hugging Face Hub repository into the folder `working`.

    Weight files that are already there with the correct hash are not downloaded again.
    """
    snapshot = hub.list_model_files(repository)
    hub.download(snapshot, working)
    for name in snapshot.sizes:
        if name.endswith(hub.OLD_WEIGHTS):
            from magicid.models.torch_files import to_safetensors

            to_safetensors(working / name, working / hub.converted_name(name))
            (working / name).unlink()
    shutil.rmtree(working / ".cache", ignore_errors=True)  # This is huggingface_hub's download metadata.
    _write_record(working, snapshot.repository, snapshot.commit, licence)


def _download_hub_files(source: Source, working: Path) -> None:
    snapshots = [hub.look_at_file(file) for file in source.hub_files]
    for snapshot in snapshots:
        hub.download(snapshot, working)
    shutil.rmtree(working / ".cache", ignore_errors=True)  # This metadata would be stale after the conversion.
    if source.faces:
        from magicid.models.download.face_models import adapt

        for snapshot in snapshots:
            for name in snapshot.sizes:
                adapt(working / name)
    commits = {snapshot.repository: snapshot.commit for snapshot in snapshots}
    _write_record(working, source.origin, " and ".join(commits.values()), source.licence)


def _download_from_url(source: Source, working: Path) -> None:
    file = working / source.file
    packs.download(source.url, file)
    if file.suffix == ".zip":
        packs.unpack(file, working, ".onnx")
    else:
        from magicid.models.download.raft_weights import convert

        convert(file, working)
    file.unlink()
    _write_record(working, source.url, "", source.licence)


def _write_record(folder: Path, origin: str, revision: str, licence: str) -> None:
    storage.write_json(folder / RECORD, {"origin": origin, "revision": revision, "licence": licence})
    file_hashes(folder, Files.at(folder).sizes.keys() - {RECORD})


def upload(folder: Path, location: str) -> None:
    """Upload a model folder to an object store, skipping files that already exist there with the same size.

    The hash of each uploaded file is recorded beside it, so that the model can be identified without a download.

    Raises:
        StorageError: The upload fails.
    """
    remote_sizes = storage.file_sizes(location)
    marker = storage.join(location, UPLOADING)
    storage.write_bytes(marker, b"")
    for name, length in Files.at(folder).sizes.items():
        if remote_sizes.get(name) != length or name == RECORD:
            storage.upload(folder / name, storage.join(location, name))
            if name != RECORD:
                hash_record.add(location, name, file_hashes(folder, [name])[name])
    storage.remove(marker)
