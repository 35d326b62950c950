"""Finds and removes the files that a finished training no longer needs. Functions raise StorageError.

A stage's adapter replaces its checkpoints, and a published version replaces the adapters of its HPO rounds. A file is
removed only after its replacement has been read back and verified. The SFT adapter, the clips with their latents, and
all logs and tables stay, because retraining, pilots and reports read them.

A job removes files only from stages that have a `receipt.json`, which holds the hash of the stage's adapter. Releases
up to 0.9.0 wrote none, so only `magicid prune` removes their files.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from magicid import adapters, schema, storage
from magicid.adapters import WEIGHTS_NAME, revisions
from magicid.errors import StorageError
from magicid.runs import _adapter_files
from magicid.runs._adapter_files import RECEIPT
from magicid.runs.directory import PERSONAL_CLIPS, Run

# Both patterns also match the temporary files of interrupted writes.
_CHECKPOINT = re.compile(r"(?P<stage>.*/(sft|hpo(-\d+)?))/checkpoints(-\d+)?/[^/]+\.(safetensors|partial)")
_HPO_ADAPTER = re.compile(
    rf"(?P<stage>(?P<training>.*)/hpo(-\d+)?)/\.?({WEIGHTS_NAME}|(?P<snapshot>steps/\.?step-\d+\.safetensors))"
    r"(\.[0-9a-f]+\.partial)?"
)


def store_adapter(run: Run, uri: str, weights: bytes, *, keep_files: bool = False) -> None:
    """Write the adapter that completes a stage. With `keep_files`, its receipt lets no job remove the stage's files."""
    _adapter_files.write(run, uri, weights, allows_clean_up=not keep_files)


def remove_checkpoints(run: Run, uri: str, sha256: str) -> None:
    """Remove the checkpoints of the stage whose adapter was just read from `uri`, if its receipt has this hash."""
    stage = posixpath.dirname(uri)
    files = _list(run, stage)
    checkpoints = [name for name in files if _CHECKPOINT.fullmatch(name)]
    if checkpoints and f"{stage}/{RECEIPT}" in files:
        if _adapter_files.known_hash(run, uri) != sha256:
            raise _damaged(run, uri)
        for name in checkpoints:
            storage.remove(run.path(name))


@dataclass(frozen=True)
class UnneededFiles:
    """The files of one person that can be removed. Each mapping holds bytes by run-relative path."""

    run: Run
    identity_id: str
    checkpoints: Mapping[str, int]
    hpo_adapters: Mapping[str, int]

    @property
    def size(self) -> int:
        """The bytes of all files."""
        return sum(self.checkpoints.values()) + sum(self.hpo_adapters.values())

    def remove(self, before_each: Callable[[], None] = lambda: None) -> None:
        """Verify the replacements, and then remove the files. Nothing is removed if one is damaged.

        Args:
            before_each: Is called before each removal, and raises an error to stop them.
        """
        for stage in sorted({name.rpartition("/checkpoints")[0] for name in self.checkpoints}):
            self._verify_adapter(stage)
        if self.hpo_adapters:
            self._verify_versions()
        # A round's last adapter marks it as complete, so it goes after the checkpoints and before the snapshots.
        for name in (*self.checkpoints, *sorted(self.hpo_adapters)):
            before_each()
            storage.remove(self.run.path(name))

    def _verify_adapter(self, stage: str) -> None:
        uri = f"{stage}/{WEIGHTS_NAME}"
        sha256 = _adapter_files.known_hash(self.run, uri)
        if sha256 is None:
            storage.read_arrays(self.run.path(uri))  # Without a hash, this at least finds a truncated file.
        elif sha256 != storage.sha256_stream(self.run.path(uri)):
            raise _damaged(self.run, uri)

    def _verify_versions(self) -> None:
        """Verify the versions that the trainings with these adapters have published."""
        trainings = {match["training"] for name in self.hpo_adapters if (match := _HPO_ADAPTER.fullmatch(name))}
        published = {_read_revision(self.run, folder).published for folder in trainings}
        includes_own = f"training/{self.identity_id}" in trainings  # It may hold the rounds of earlier revisions.
        for ref, manifest in adapters.list_manifests(self.run.location, self.identity_id):
            is_own = adapters.release_of(manifest) not in revisions.PROVISIONAL
            is_replacement = ref.version in published or (includes_own and is_own)
            if is_replacement and storage.sha256_stream(ref.weights) != ref.sha256:
                raise _damaged(self.run, revisions.published_file(self.identity_id, ref.sha256).uri)


def find(run: Run, identity_id: str, *, keep_snapshots: bool, only_with_receipt: bool) -> UnneededFiles:
    """List the unneeded files of a person's trainings and of their pilot variants. No weights are read.

    Args:
        run: The run, or a pilot's view of it, which limits the search to one variant.
        keep_snapshots: Whether HPO's intermediate adapters stay, from which learning curves are measured.
    """
    files = _list(run, run.stored_name(f"training/{identity_id}"))
    run = Run(run.location)

    def matching(pattern: re.Pattern[str]) -> list[re.Match[str]]:
        matches = filter(None, map(pattern.fullmatch, files))
        return [match for match in matches if not only_with_receipt or f"{match['stage']}/{RECEIPT}" in files]

    checkpoints = [match[0] for match in matching(_CHECKPOINT) if f"{match['stage']}/{WEIGHTS_NAME}" in files]
    candidates = [match for match in matching(_HPO_ADAPTER) if not (keep_snapshots and match["snapshot"])]
    trainings = {match["training"] for match in candidates}
    finished = {folder for folder in trainings if _has_published(run, identity_id, folder)}
    if finished and _has_clips_outside_own_folder(run, identity_id):
        finished = set()
    return UnneededFiles(
        run,
        identity_id,
        checkpoints={name: files[name] for name in checkpoints},
        hpo_adapters={match[0]: files[match[0]] for match in candidates if match["training"] in finished},
    )


def _has_published(run: Run, identity_id: str, folder: str) -> bool:
    """Return whether the training in this folder has published a version that still exists, and its warnings."""
    revision = _read_revision(run, folder)
    is_recorded = revision.published and revision.warnings is not None
    versions = adapters.list_versions(run.location, identity_id) if is_recorded else []
    return any(ref.version == revision.published for ref in versions)


def _has_clips_outside_own_folder(run: Run, identity_id: str) -> bool:
    """Return whether an early release has stored the person's clips under their ids alone.

    A deletion recomputes those ids from the adapters that generated the clips (`deletion.traces`).
    """
    tables = storage.list_files(run.path("scored", identity_id), ".parquet")
    uris = (row["video_uri"] for table in tables for row in storage.read_table(table, ["video_uri"]))
    return any(uri and not uri.startswith(f"{PERSONAL_CLIPS}/") for uri in uris)


def _read_revision(run: Run, folder: str) -> revisions.Revision:
    uri = f"{folder}/revision.json"
    return schema.from_row(revisions.Revision, storage.read_json(run.path(uri)) if run.has(uri) else {})


def _damaged(run: Run, uri: str) -> StorageError:
    error = _adapter_files.damaged(run, uri)
    return StorageError(error.problem, error.action)


def _list(run: Run, folder: str) -> dict[str, int]:
    sizes = storage.file_sizes(storage.join(run.location, folder))
    return {f"{folder}/{name}": size for name, size in sizes.items()}
