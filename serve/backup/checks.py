"""Compares a new backup with what its database, its ledger and its manifests say that it should hold."""

from __future__ import annotations

import posixpath
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import sqlalchemy as sa

from magicid.adapters._version_files import MANIFEST_NAME, WEIGHTS_NAME, read_manifest
from magicid.errors import AdapterError, StorageError
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.storage import join, public_name
from magicid.storage._streams import copy_file
from serve.backup import database_copy, files, folders
from serve.backup.folders import Backup, Index
from serve.records.enrolment_rows import READY
from serve.schema import COMPLETED
from serve.tables import enrolment_photos, enrolments, jobs

_ADAPTERS = f"{folders.RUN}/adapters/"


def read_expected(file: Path) -> tuple[list[str], list[str]]:
    """Return the clips of a snapshot's finished videos, and the ids of its ready people."""
    videos = sa.select(jobs.c.video_uri).where(jobs.c.status == COMPLETED)
    ready = sa.select(enrolments.c.identity_id).where(enrolments.c.status == READY)
    with database_copy.open_file(file) as snapshot, snapshot.reading() as connection:
        has_enrolments = sa.inspect(connection).has_table(enrolments.name)  # Earlier schemas lack the table.
        return list(connection.scalars(videos)), list(connection.scalars(ready)) if has_enrolments else []


def read_photo_hashes(file: Path) -> dict[str, str]:
    """Return the SHA-256 that a snapshot records for each uploaded photo, by its path in the backup."""
    with database_copy.open_file(file) as snapshot, snapshot.reading() as connection:
        if not sa.inspect(connection).has_table(enrolment_photos.name):
            return {}
        rows = connection.execute(sa.select(enrolment_photos.c.uri, enrolment_photos.c.sha256))
        return {f"{folders.RUN}/{uri}": sha256 for uri, sha256 in rows}


def find_damaged(index: Index, photos: dict[str, str], location: str) -> dict[str, str]:
    """Return the copied uploads and manifests that the run has damaged, each with its intact SHA-256 or else ""."""

    def is_intact(manifest: str) -> bool:
        folder = posixpath.dirname(manifest)
        try:
            sha256 = read_manifest(join(location, folder))["sha256"]
        except AdapterError:
            return False
        intact_weights = index.get(f"{folder}/{WEIGHTS_NAME}")
        return intact_weights is None or intact_weights["sha256"] == sha256

    manifests = [name for name in index if name.startswith(_ADAPTERS) and name.endswith(f"/{MANIFEST_NAME}")]
    damaged = {name: "" for name, intact in zip(manifests, files.for_each(is_intact, manifests)) if not intact}
    return damaged | {name: photos[name] for name in index if photos.get(name) not in (None, index[name]["sha256"])}


def replace_damaged(
    damaged: dict[str, str], previous: Backup | None, location: str, report: Callable[[str], None]
) -> Index:
    """Take the previous backup's copy of each file that `find_damaged` has found. Return the new entries."""
    replaced = {}
    for name, intact_sha256 in damaged.items():
        report(f"warning {name} is damaged: put an earlier backup's copy back into the run")
        if previous and (earlier := previous.sha256_of(name)) and intact_sha256 in ("", earlier):
            with suppress(StorageError):  # That copy may be damaged too, or in cold storage.
                if digest := copy_file(previous.locate(name), join(location, name), earlier):
                    replaced[name] = digest._asdict()
    return replaced


def check_clips(videos: list[str], index: Index, location: str, report: Callable[[str], None]) -> None:
    """Warn about missing clips, which may just have expired. If all are missing, the setting is probably wrong."""
    missing = sum(f"{folders.CLIPS}/{name}" not in index for name in videos)
    problem = f"{public_name(location)} lacks the clips of {missing} of the {len(videos)} finished videos"
    if videos and missing == len(videos):
        raise StorageError(problem, "add the server's clips=FOLDER, or delete those videos if their clips are lost")
    if missing:
        report(f"warning {problem}")


def check_adapters(
    ready: list[str], records: list[ledger.Record], index: Index, run: Run, report: Callable[[str], None]
) -> None:
    """Warn about each person who has finished a training, but has no intact weights in the backup."""
    if ready and not any(name.startswith(f"{folders.RUN}/") for name in index):
        problem = f"the run {public_name(run.location)} is empty, although people are ready"
        raise StorageError(problem, "mount its storage, or add the server's adapters=RUN")
    finished = {record.identity_id for record in records if record.state == ledger.DONE or record.published_revision}
    saved = {name.split("/")[2] for name in index if name.startswith(_ADAPTERS) and name.endswith(WEIGHTS_NAME)}
    for identity_id in sorted(finished.union(ready) - saved):
        report(
            f"warning {identity_id} is ready, but has no adapter in {public_name(run.location)}: unless you have "
            "deleted it, run `magicid restore` with an earlier backup before that expires, or `magicid retrain`"
        )
