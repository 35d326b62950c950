"""Per-identity steps that need no model. They run as Ray tasks, and read and write the run directory.

Each step is cheap, but thousands of them would overload the driver. This module does not import torch, so a worker
starts in about a second.

The steps run before and after preference training (HPO): they pair winning with losing clips, choose the best
checkpoint (candidate), and publish it as a version. A *revision* is one training of a person. A version's `release` is
final, a preview from before HPO, held because it validated worse than the served version, or a pilot's trial of other
settings.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from magicid import adapters, storage
from magicid.adapters import AdapterManifest, _decisions, _standing, revisions
from magicid.adapters.revisions import Revision
from magicid.adapters.versions import VERSION_LENGTH, folder_of
from magicid.clips.wanted import AdapterFile
from magicid.errors import AdapterError, SelectionError
from magicid.evaluation import extra_rewards, table
from magicid.method import candidates
from magicid.method.pair_kinds import count_pairs
from magicid.method.rounds import Choice, choose, judge, training_data
from magicid.method.scale import reward_rows
from magicid.method.selection import with_identity_reward
from magicid.operations import _training_files
from magicid.recipe import Recipe
from magicid.rewards import registry
from magicid.rewards.person import with_person_rewards
from magicid.runs import _adapter_files, _training_inputs
from magicid.runs.directory import (
    Run,
    candidates_uri,
    dropped_uri,
    faces_uri,
    pairs_uri,
    retention_uri,
    rewards_uri,
    training_uri,
)
from magicid.schema import Candidate, FaceClip, MetricRow, Pair, Rejected, Retention, RewardRow, ScoredClip
from ray_jobs.clips.rows import deduplicate_rows

CPUS = 0.1  # small, so that these tasks fit beside the actor pools on two cores


def choose_pairs(run: Run, recipe: Recipe, identity_id: str, clip_ids: list[str], hpo_round: int = 1) -> Counter[str]:
    """Select the preference pairs of a person's HPO round, and return the number of pairs of each kind.

    The pairs, and the reasons for any dropped clips or pairs, are written to the run directory. Pairs that are already
    stored there are reused.

    Args:
        recipe: the run's recipe with the identity's overrides.
        clip_ids: the ids of the person's clips and of the base model's clips. Their scores must already be stored.

    Raises:
        SelectionError: no pair could be made.
        StorageError: rows cannot be read or written.
    """
    name = pairs_uri(identity_id, hpo_round)
    inputs = _training_inputs.read_revision(run, identity_id, "hpo")
    pairs = _read_current(run, name, Pair, inputs)
    if not pairs:
        rows = _scored_rows(run, identity_id)
        data = training_data(recipe, run.identity(identity_id), [rows[clip_id] for clip_id in clip_ids])
        rewards = reward_rows(data.clips, data.selection, recipe.rewards)
        run.write(rewards_uri(identity_id, hpo_round), rewards, RewardRow)
        run.write(dropped_uri(identity_id, hpo_round), data.selection.dropped, Rejected)
        run.write(retention_uri(identity_id, hpo_round), [data.retention], Retention)
        if data.faces:
            run.write(faces_uri(identity_id, hpo_round), data.faces, FaceClip)
        pairs = [replace(pair, inputs=inputs) for pair in data.selection.pairs]
        run.write(name, pairs, Pair)
        if not pairs and (errors := [text for clip in data.clips for text in clip.extra_errors.values()]):
            raise SelectionError(f"no preference pair could be made; {errors[0]}", "then run again")
    if not pairs:
        raise SelectionError("no preference pair could be made", f"see {dropped_uri(identity_id, hpo_round)}")
    return count_pairs(pairs, [reward.name for reward in registry.extra(recipe) if recipe.selection.reward_pairs])


def choose_adapter(
    run: Run,
    identity_id: str,
    round_clips: list[str],
    kept: Mapping[int, list[str]],
    hpo_round: int = 1,
    starts_from_sft: bool = False,
    against_base: bool = False,
    recipe: Recipe | None = None,
) -> Choice | None:
    """Choose a round's best candidate by the rewards of its validation clips, and store the scores of all candidates.

    Returns None if there are no clips that can be compared.

    Args:
        round_clips: the ids of the clips of the base model and of the adapter from which the round started.
        kept: the ids of each checkpoint's validation clips, by HPO step. Their scores must already be stored.
        starts_from_sft, against_base: see `rounds.choose`.
        recipe: the person's recipe. Without it, no extra reward counts.

    Raises:
        StorageError: rows cannot be read or written.
    """
    inputs = _training_inputs.read_revision(run, identity_id, "hpo")

    def stored(number: int) -> list[Candidate]:
        return _read_current(run, candidates_uri(identity_id, number), Candidate, inputs)

    judged = stored(hpo_round)
    if kept and not judged:
        scored = _clip_reader(run, identity_id, recipe)
        tolerances = _tolerances(recipe)
        judged = judge(scored(round_clips), {step: scored(names) for step, names in kept.items()}, tolerances)
    choice = choose(judged, stored(1), starts_from_sft=starts_from_sft, against_base=against_base)
    if choice and not any(candidate.chosen for candidate in judged):
        rows = [replace(candidate, inputs=inputs) for candidate in choice.candidates]
        run.write(candidates_uri(identity_id, hpo_round), rows, Candidate)
    return choice


def _read_current[Row: (Pair, Candidate)](run: Run, name: str, row_class: type[Row], inputs: int) -> list[Row]:
    """Return a round's stored table, or [] if it is missing or comes from earlier photos or settings."""
    rows = run.read(name, row_class) if run.has(name) else []
    return [] if any(_training_inputs.is_outdated(row.inputs, inputs) for row in rows) else rows


def is_worse(run: Run, identity_id: str, served: list[str], new: list[str], recipe: Recipe | None = None) -> bool:
    """Return whether a new adapter validates worse than the served one, given the ids of their scored clips.

    Both are compared with the person's current photos. An adapter of which too many clips failed counts as worse.
    Raises StorageError.
    """
    served_clips, new_clips = map(_clip_reader(run, identity_id, recipe), (served, new))
    if judged := candidates.judge_round(served_clips, {1: new_clips}, _tolerances(recipe)):
        return len(judged) == 1 or candidates.is_worse(judged[1], judged[0])
    had_faces, has_faces = (any(c.identity_reward is not None for c in clips) for clips in (served_clips, new_clips))
    return had_faces and not has_faces


def _scored_rows(run: Run, identity_id: str) -> dict[str, ScoredClip]:
    """Return the scored clips of a person and of the base model, by id."""
    return deduplicate_rows(
        row for part in ("_shared", identity_id) for row in run.read_parts(f"scored/{part}", ScoredClip)
    )


def _tolerances(recipe: Recipe | None) -> dict[str, float]:
    return registry.tolerances(recipe) if recipe else {}


def _clip_reader(run: Run, identity_id: str, recipe: Recipe | None) -> Callable[[list[str]], list[ScoredClip]]:
    """Return a function that looks up a person's scored clips by id, and compares them with the photos."""
    rows = _scored_rows(run, identity_id)
    references = run.identity(identity_id).references

    def read(clip_ids: list[str]) -> list[ScoredClip]:
        clips = with_identity_reward([rows[name] for name in clip_ids if name in rows], references)
        return with_person_rewards(registry.extra(recipe) if recipe else (), clips, rows.values())

    return read


def training_base_adapter(run: Run, identity_id: str) -> AdapterFile | None:
    """Return the finished version that is served for an identity, or will be once it is approved, or else None.

    Raises AdapterError or StorageError.
    """
    standing = _standing.read(run.location, identity_id)
    served = standing.ref_of(standing.training_base)
    if served is None or standing.releases[served.version] == adapters.PREVIEW:
        return None
    return revisions.published_file(identity_id, served.sha256)


def succeeds_rejected_version(run: Run, identity_id: str) -> bool:
    """Return whether `training_base_adapter` was rejected, so that its replacement need not beat it."""
    standing = _standing.read(run.location, identity_id)
    return standing.is_rejected(standing.training_base)


def publish_preview(run: Run, identity_id: str, adapter: AdapterFile, manifest: AdapterManifest) -> str | None:
    """Publish a preview and return its version. If the identity has a finished version, return None instead."""
    if revisions.has_finished_version(run, identity_id):
        return None
    return _store_version(run, identity_id, adapter, manifest)


def _store_version(run: Run, identity_id: str, adapter: AdapterFile, manifest: AdapterManifest) -> str:
    """Publish an adapter's file and return its version. Raises AdapterError if the file differs from its hash."""
    weights, sha256 = _adapter_files.read(run, adapter.uri, adapter.sha256)
    _decisions.restore_lost_rejection(run.location, identity_id, sha256[:VERSION_LENGTH])
    return adapters.publish(run.location, identity_id, weights, manifest, sha256=sha256).version


def publish(
    run: Run,
    identity_id: str,
    adapter: AdapterFile,
    manifest: AdapterManifest,
    rounds: range,
    warnings: dict[str, list[str]] | None = None,
) -> Revision:
    """Publish a finished adapter, and return the identity's revision with the version that it published.

    A further version is promoted unless it is marked as held. If the revision has already published this adapter,
    nothing changes, because an operator may have rolled it back or deleted it since. If an earlier revision has
    published the same weights, as after a second fallback to one SFT adapter, that version keeps its manifest.
    A pilot's variant changes neither an alias nor an existing version.

    Args:
        rounds: the HPO rounds whose pairs the manifest records.
        warnings: the result of `adapter_warnings`. It is stored now, so that a report has it even if the job is killed.
    """
    warnings = warnings or {}
    revision = revisions.read(run, identity_id)
    version = adapter.sha256[:VERSION_LENGTH]
    if revision.published == version and revisions.has_finished_version(run, identity_id):
        return revision
    pairs = [pair.pair_id for number in rounds for pair in run.read(pairs_uri(identity_id, number), Pair)]
    serve = partial(adapters.set_alias, run.location, identity_id, adapters.DEFAULT_ALIAS, verify_weights=False)
    has_alias = adapters.DEFAULT_ALIAS in adapters.aliases(run.location, identity_id)
    served = training_base_adapter(run, identity_id)
    is_variant = manifest.release == adapters.PILOT
    if served and revision.number > 1 and not has_alias and not is_variant:  # gives a rollback its target
        serve(served.sha256[:VERSION_LENGTH])
    earlier = _release(run, identity_id, version)
    if earlier is None or (earlier in revisions.PROVISIONAL and not is_variant):
        manifest = replace(manifest, pairs_sha256=storage.sha256_json(pairs))
        manifest = replace(manifest, warnings=list(warnings.values()), warning_codes=list(warnings))
        _store_version(run, identity_id, adapter, manifest)
    promoted = manifest.release == adapters.FINAL
    alias_names_preview = has_alias and not served
    if promoted and (alias_names_preview or (served and revision.number > 1)):
        serve(version)
    revision = replace(revision, published=version, promoted=promoted)
    revision = replace(revision, warnings=list(warnings.values()), warning_codes=list(warnings))
    revisions.write(run, identity_id, revision)
    return revision


def _release(run: Run, identity_id: str, version: str) -> str | None:
    """Return a version's `release`, or None unless it is published and intact."""
    try:
        return adapters.release_of(adapters.verify(storage.join(folder_of(run.location, identity_id), version)))
    except AdapterError:
        return None


def add_metrics(run: Run, identity_id: str, adapter: AdapterFile, method: str, clip_ids: list[str]) -> None:
    """Summarise the metrics of a published adapter's evaluation clips in its manifest, unless it has been deleted.

    Args:
        method: "sft" or "hpo", which selects the adapter's clips among `clip_ids`.
    """
    metrics = table.summary(_metric_rows(run, identity_id, clip_ids), identity_id, method)
    for published in adapters.list_versions(run.location, identity_id):
        if published.sha256 == adapter.sha256:
            adapters.add_metrics(published, metrics)


def reward_changes(run: Run, identity_id: str, clip_ids: list[str]) -> list[str]:
    """Describe each extra reward before and after HPO on these evaluation clips. Raises StorageError."""
    return extra_rewards.describe_changes(_metric_rows(run, identity_id, clip_ids))


def _metric_rows(run: Run, identity_id: str, clip_ids: list[str]) -> list[MetricRow]:
    rows = deduplicate_rows(run.read_parts(f"evaluation/{identity_id}", MetricRow, without=("video_features",)))
    return [rows[clip_id] for clip_id in clip_ids if clip_id in rows]


def adapter_file(run: Run, uri: str, sha256: str | None = None) -> AdapterFile:
    """Return an adapter's URI with its SHA-256, which must equal `sha256` or else the one in the adapter's receipt.

    Raises AdapterError or StorageError.
    """
    _, actual = _adapter_files.read(run, uri, sha256)
    return AdapterFile(run.stored_name(uri), actual)


def remove_unneeded_files(run: Run, identity_id: str, keep_snapshots: bool) -> None:
    """Remove the files that a person's published version has replaced, apart from those of earlier releases."""
    _training_files.find(run, identity_id, keep_snapshots=keep_snapshots, only_with_receipt=True).remove()


def kept_adapters(run: Run, identity_id: str, stage: str, every: int) -> dict[int, AdapterFile]:
    """Return the adapters that a stage saved at multiples of `every` steps, by step. Raises like `adapter_file`."""
    folder = training_uri(identity_id, stage, "steps")
    kept = {}
    for file in storage.list_files(run.path(folder), ".safetensors"):
        name = file.rsplit("/", 1)[-1]
        step = int(name.removesuffix(".safetensors").removeprefix("step-"))
        if step % every == 0 and _adapter_files.has_current(run, f"{folder}/{name}"):
            kept[step] = adapter_file(run, f"{folder}/{name}")
    return kept
