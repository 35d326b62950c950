"""Keeps a finished training finished when its version, its plan or the ledger is missing.

Only `magicid retrain` or a raised `training_revision` asks for another training. A repeated one would round
differently, and so bring a rejected version back under a new name. Functions raise StorageError.
"""

from __future__ import annotations

import re
from dataclasses import replace

from magicid import adapters, storage
from magicid.adapters import WEIGHTS_NAME, _standing, revisions
from magicid.adapters.revisions import Revision
from magicid.errors import AdapterError
from magicid.recipe import Recipe
from magicid.runs import _adapter_files
from magicid.runs.directory import Run, identity_uri, revision_uri
from magicid.runs.lifecycle import Record

_TRAINED_ADAPTER = re.compile(rf"(sft|hpo(-\d+)?)/{WEIGHTS_NAME}|hpo(-\d+)?/steps/step-\d+\.safetensors")


def missing_version(identity_id: str, version: str | None) -> AdapterError:
    """Return the error for a finished person who has no version left."""
    name = f"{identity_id}@{version}" if version else f"of {identity_id}"
    return AdapterError(
        f"the adapter {name} is missing, and no job trains a finished person again unasked",
        f"restore it from a backup with `magicid restore`, or run `magicid retrain RUN {identity_id}`",
    )


def find_source(run: Run, identity_id: str, version: str) -> str | None:
    """Return the run-relative path of intact weights from which a missing version may be published again, if any."""
    folder = f"training/{identity_id}"
    for name in sorted(filter(_TRAINED_ADAPTER.fullmatch, storage.list_relative(run.path(folder))), reverse=True):
        uri = f"{folder}/{name}"  # SFT's comes first, because it needs no other file.
        may_match = (_adapter_files.known_hash(run, uri) or version).startswith(version)
        if may_match and storage.sha256_stream(run.path(uri)).startswith(version):
            return uri
    return None


def with_known_version(run: Run, recipe: Recipe, record: Record, stored: Revision) -> Revision:
    """Return a person's stored plan, completed with the version that their current training is known to have published.

    A restored run has no plans, and those of early releases name no version. The ledger then knows the version, or
    else the person's adapter folder does.
    """
    name = record.identity_id
    is_current = stored.number == record.revision
    if stored.number > record.revision or (is_current and stored.published):
        return stored
    if record.has_published and record.adapter:
        plan = stored if is_current else Revision(record.revision)
        return replace(plan, published=record.adapter, promoted=record.promoted)
    if run.has(revision_uri(name)) or not run.has(identity_uri(name)):
        return stored

    standing = _standing.read(run.location, name)
    recipe_sha256 = recipe.for_identity(run.identity(name).overrides).content_sha256
    for version, manifest in reversed(list(standing.manifests.items())):
        number = manifest.get("training_revision", 1)
        is_finished = standing.releases[version] not in revisions.PROVISIONAL
        if is_finished and number >= record.revision and manifest.get("recipe_sha256") == recipe_sha256:
            return Revision(number, published=version, promoted=standing.releases[version] != adapters.HELD)
    deleted = [each for each in standing.decisions.latest if standing.is_rejected(each) and each not in standing.refs]
    return Revision(published=deleted[-1]) if deleted and record.revision == 1 else stored
