"""Per-identity steps that need no model. They run as Ray tasks, and read and write the run directory.

Each step is cheap, but thousands of them would overload the driver. This module does not import torch, so a worker
starts in about a second.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from magicid import adapters, storage
from magicid.adapters import candidates
from magicid.clips.wanted import AdapterFile
from magicid.errors import SelectionError
from magicid.evaluation import table
from magicid.recipe import Recipe
from magicid.rewards.scale import reward_rows
from magicid.rewards.selection import (
    DYNAMIC_PAIR,
    STATIC_PAIR,
    select_pairs,
    with_faces,
    with_identity_reward,
    with_stills,
)
from magicid.runs.directory import Run, candidates_uri, faces_uri, training_uri
from magicid.schema import Candidate, FaceClip, MetricRow, Pair, Rejected, RewardRow, ScoredClip
from ray_jobs.clips.rows import best

CPUS = 0.1  # small, so that these tasks fit beside the actor pools on two cores


def choose_pairs(run: str, recipe: Recipe, identity_id: str, clip_ids: list[str]) -> Counter[str]:
    """Select a person's preference pairs, and return the number of pairs of each kind.

    The pairs, and the reasons for any dropped clips or pairs, are written to `pairs/` in the run directory. Pairs that
    are already stored there are reused.

    Args:
        recipe: the run's recipe with the identity's overrides.
        clip_ids: the ids of the person's clips and of the base model's clips. Their scores must already be stored.

    Raises:
        SelectionError: no pair could be made.
        StorageError: rows cannot be read or written.
    """
    directory, name = Run(run), f"pairs/{identity_id}.parquet"
    pairs = directory.read(name, Pair) if directory.has(name) else []
    if not pairs:
        rows = best(
            [row for part in ("_shared", identity_id) for row in directory.read_parts(f"scored/{part}", ScoredClip)]
        )
        clips = with_stills([rows[clip_id] for clip_id in clip_ids])
        scored = with_identity_reward(clips, directory.identity(identity_id).references)
        selected = select_pairs(identity_id, scored, recipe.selection)
        directory.write(f"rewards/{identity_id}.parquet", reward_rows(scored, selected, recipe.rewards), RewardRow)
        directory.write(f"pairs/{identity_id}.rejected.parquet", selected.dropped, Rejected)
        if recipe.hpo.likeness and (faces := with_faces(scored)):
            directory.write(faces_uri(identity_id), faces, FaceClip)
        directory.write(name, selected.pairs, Pair)
        pairs = selected.pairs
    if not pairs:
        raise SelectionError("no preference pair could be made", f"see pairs/{identity_id}.rejected.parquet")
    counts = Counter({STATIC_PAIR: 0, DYNAMIC_PAIR: 0})  # always report the paper's two kinds, even if 0
    counts.update(pair.kind for pair in pairs)
    return counts


def choose_adapter(run: str, identity_id: str, trained: list[str], kept: Mapping[int, list[str]]) -> Candidate | None:
    """Choose the best HPO checkpoint by the rewards of its validation clips, and store the scores of all checkpoints.

    Returns None if there are no clips that can be compared.

    Args:
        trained: the ids of the clips that the person's SFT adapter generated, which serve as the baseline.
        kept: the ids of each checkpoint's validation clips, by HPO step. Their scores must already be stored.

    Raises:
        StorageError: rows cannot be read or written.
    """
    directory, name = Run(run), candidates_uri(identity_id)
    if directory.has(name):  # keep an earlier choice, because that adapter may already have been evaluated
        return next(candidate for candidate in directory.read(name, Candidate) if candidate.chosen)
    rows, references = (
        best(directory.read_parts(f"scored/{identity_id}", ScoredClip)),
        directory.identity(identity_id).references,
    )

    def scored(names: list[str]) -> list[ScoredClip]:
        return with_identity_reward([rows[clip_id] for clip_id in names if clip_id in rows], references)

    judged = candidates.judge(scored(trained), {step: scored(names) for step, names in kept.items()})
    if not judged:
        return None
    chosen = replace(candidates.best(judged[0], judged[1:]), chosen=True)
    directory.write(name, [chosen if c.step == chosen.step else c for c in judged], Candidate)
    return chosen


def publish(
    run: str,
    recipe: Recipe,
    base_sha256: str,
    identity_id: str,
    sft: AdapterFile,
    hpo: AdapterFile,
    measured: list[str],
) -> str:
    """Publish an identity's adapter with a manifest that records its provenance, and return its version.

    Args:
        recipe: the run's recipe with the identity's overrides.
        measured: the ids of the evaluation clips from which the manifest's metrics are computed.
    """
    directory = Run(run)
    name = f"pairs/{identity_id}.parquet"
    person = directory.identity(identity_id)
    pairs = directory.read(name, Pair) if recipe.hpo.steps and directory.has(name) else []
    rows = directory.read_parts(f"evaluation/{identity_id}", MetricRow, without=("video_features",))
    metrics = {row.clip_id: row for row in sorted(rows, key=lambda row: row.error is None)}  # successful rows win
    manifest = adapters.AdapterManifest(
        owner=person.owner,
        consent=person.consent or "",
        class_word=person.class_word,
        base_sha256=base_sha256,
        recipe_sha256=recipe.content_sha256,
        rank=recipe.lora.rank,
        alpha=recipe.lora.alpha,
        pairs_sha256=storage.sha256_json([pair.pair_id for pair in pairs]),
        reference_sha256=sft.sha256,
        metrics=table.summary(
            [metrics[clip] for clip in measured if clip in metrics], identity_id, "hpo" if pairs else "sft"
        ),
    )
    return adapters.publish(run, identity_id, storage.read_bytes(directory.path(hpo.uri)), manifest).version


def adapter_file(run: str, uri: str) -> AdapterFile:
    """Return an adapter's URI together with its SHA-256. Raises StorageError."""
    return AdapterFile(uri, storage.sha256_bytes(storage.read_bytes(storage.join(run, uri))))


def kept_adapters(run: str, identity_id: str, stage: str, every: int) -> dict[int, AdapterFile]:
    """Return the adapters that a stage saved at multiples of `every` steps, by step. Raises StorageError."""
    folder, kept = training_uri(identity_id, stage, "steps"), {}
    for file in storage.list_files(storage.join(run, folder), ".safetensors"):
        name = file.rsplit("/", 1)[-1]
        step = int(name.removesuffix(".safetensors").removeprefix("step-"))
        if step % every == 0:
            kept[step] = adapter_file(run, f"{folder}/{name}")
    return kept
