"""Prepares a retraining that reuses a person's SFT adapter and clips, and repeats only HPO.

SFT is the first training stage, on the person's photos. HPO (Hybrid Preference Optimization) is the second, a variant
of Diffusion-DPO that trains on pairs of a better and a worse clip.

This is possible if the new recipe has the same SFT settings. A job skips every stage whose results are stored, so the
previous HPO results must be removed first: pairs, checkpoints and validation choices have fixed file names. Clips can
stay, because a clip's id contains the hash of the adapter that generated it.
"""

from __future__ import annotations

from magicid import storage
from magicid.adapters import _measurements
from magicid.operations.deletion import sweep
from magicid.operations.deletion.paths import own_entries
from magicid.operations.deletion.traces import files_named_by, traces_of
from magicid.recipe import Recipe
from magicid.recipe.hashing import Hash
from magicid.recipe.needed import needs_still, rates_still_copies
from magicid.runs import layout
from magicid.runs.directory import Run, hpo_folder
from magicid.schema import Clip, MetricRow, ScoredClip


def trains_same_sft(before: Recipe, after: Recipe) -> bool:
    """Return whether two recipes of one person, in one run, train the same SFT adapter from the same photos."""
    return before.sft.hashed(Hash.RUN) == after.sft.hashed(Hash.RUN)


def remove_hpo_results(run: Run, identity_id: str) -> None:
    """Remove a person's pairs, HPO rounds and HPO metrics. Published versions stay, with their own measurements.

    Raises:
        StorageError: A file could not be read or removed. Calling again continues.
    """
    _measurements.keep(run, identity_id)
    tables = [f"{folder}/{identity_id}" for folder in layout.EVALUATION_FOLDERS]
    kept_metrics = {
        table: [row for row in run.read_parts(table, MetricRow) if not row.method.startswith("hpo")] for table in tables
    }
    kept_clips = {row.clip_id for rows in kept_metrics.values() for row in rows}
    kept_clips |= {row.clip_id for row in run.read_parts(f"scored/{identity_id}", Clip)}
    # Earlier releases stored clips under their ids alone. Without the checkpoints, a deletion could not find them.
    names = files_named_by(run, traces_of(run, identity_id) - kept_clips)
    names += own_entries(run, identity_id, layout.TABLE_FOLDERS)
    names += [f"training/{identity_id}/{hpo_folder(number)}" for number in run.hpo_rounds(identity_id)]
    for name in names:
        storage.remove(run.path(name))
    sweep.remove_metrics(run.location, identity_id)
    for table, rows in kept_metrics.items():
        run.append(table, rows, MetricRow)


def remove_incomplete_scores(run: Run, recipe: Recipe, identity_id: str) -> None:
    """Remove the scores that lack a still copy's prompt or extra rewards, if the person's recipe needs them.

    A still copy repeats a clip's first frame, and is the loser of a pair. The job scores a clip again if its row is
    removed here. Rows without a still copy stay, because the job already treats them as unfinished.

    Raises:
        StorageError: The scores could not be read or rewritten.
    """
    if not (needs_still(recipe.selection) and rates_still_copies(recipe.selection)):
        return
    table = f"scored/{identity_id}"
    rows = run.read_parts(table, ScoredClip)
    complete = [row for row in rows if not row.still_uri or _has_rated_copy(row)]
    if len(complete) < len(rows):
        storage.remove(run.path(table))
        run.append(table, complete, ScoredClip)


def _has_rated_copy(row: ScoredClip) -> bool:
    has_semantics = row.semantics_reward is None or bool(row.still_semantics)
    has_features = row.extra_features.keys() <= row.still_extra_features.keys()
    return has_semantics and has_features and row.extra_rewards.keys() <= row.still_extra_rewards.keys()
