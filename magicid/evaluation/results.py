"""Reads, writes and aggregates metric rows: one row per measured clip, stored as Parquet or JSON Lines.

Rows from any number of runs, methods and locations can be combined if they have the columns of
`magicid.schema.MetricRow`.
"""

from __future__ import annotations

import json
import warnings
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from magicid import schema, storage
from magicid.errors import StorageError
from magicid.evaluation import names
from magicid.evaluation._result_rows import (
    BY,
    CheckpointRow,
    combine_rows,
    group_rows,
    label_row,
    result_files,
    split_name,
    without_checkpoints,
)
from magicid.evaluation._result_rows import T as T
from magicid.evaluation._result_rows import without_superseded as without_superseded
from magicid.evaluation.intervals import Interval, Statistic, difference, hierarchical
from magicid.evaluation.names import order
from magicid.schema import MetricRow
from magicid.utils._threads import in_parallel

MEASURES = tuple(names.MEASURES)
"""The metrics that can be averaged over clips. The Fréchet distance is excluded, because it compares sets of clips."""


@dataclass(frozen=True)
class Estimate:
    """The mean and 95% confidence interval of one metric in one group of rows.

    `interval` is None if no clip has a value for the metric.
    """

    group: tuple[Any, ...]
    measure: str
    interval: Interval | None
    nulls: int  # The number of clips without a value.


def write(location: str, rows: Sequence[MetricRow]) -> None:
    """Write rows as Parquet, or as JSON Lines if the location ends in `.jsonl`."""
    if location.endswith(".jsonl"):
        text = "".join(json.dumps(schema.to_row(row)) + "\n" for row in rows)
        storage.write_bytes(location, text.encode())
    else:
        storage.write_table(location, schema.to_rows(rows), schema.arrow_schema(MetricRow))


def read(locations: Iterable[str]) -> list[MetricRow]:
    """Read metric rows from files (`.parquet`, `.jsonl`), folders of such files, and run directories.

    To distinguish methods that have the same name in different runs, write a location as `LOCATION=NAME`. NAME is then
    prepended to each row's `setting`. Rows of the base model and of the ground-truth renderer are not labelled, because
    all runs share them.

    If a clip occurs more than once with the same identity, method, setting, step and training seed, the last row is
    kept. Rows of validation clips are excluded. If a person has rows from several revisions of a video model's sampling
    code, only the newest revision is kept.

    Raises:
        StorageError: A location has no result files, a file lacks the required columns, or one method's faces were
            measured by different values of `rewards.definition`. If only different methods were, a warning is logged.
    """
    rows = []
    for given in locations:
        location, name = split_name(given)
        files = result_files(location)
        if not files:
            action = "give a run directory, or .parquet or .jsonl files of metric rows"
            raise StorageError(f"{location} holds no results", action)
        curves = set() if files == [location] else set(storage.list_files(storage.join(location, "curve")))
        tables = in_parallel(_read_file, files)
        for file, table in zip(files, tables):
            rows += [label_row(CheckpointRow(**vars(row)) if file in curves else row, name) for row in table]
    return combine_rows(rows)


def _read_file(file: str) -> list[MetricRow]:
    try:
        if file.endswith(".jsonl"):
            table = [json.loads(line) for line in storage.read_bytes(file).decode().splitlines() if line.strip()]
        else:
            table = storage.read_table(file)
        return [schema.from_row(MetricRow, row) for row in table]
    except (TypeError, ValueError) as error:
        raise StorageError(f"{file} holds no metric rows: {error}", "give files that magicid wrote") from error


def estimates(
    rows: Sequence[MetricRow], measures: Sequence[str] = MEASURES, by: Sequence[str] = BY, *, seed: int = 0
) -> list[Estimate]:
    """Group the rows by the attributes `by`, and return the mean and confidence interval of each metric in each group.

    The groups are in order of first appearance. `seed` is the random seed of the bootstrap.
    """
    all_estimates = []
    for group, members in group_rows(rows, by).items():
        for measure in measures:
            interval = estimate(members, measure, seed=seed)
            count = interval.clips if interval else 0
            all_estimates.append(Estimate(group, measure, interval, len(members) - count))
    return all_estimates


def of_usual_length(rows: Sequence[MetricRow]) -> list[MetricRow]:
    """Return the rows whose clips have the most common frame count.

    This removes the clips that are generated only to plot face similarity against clip length (the paper's figure 2a).
    Rows of unreadable clips, which have 0 frames, are kept.
    """
    counts = Counter(row.frames for row in rows if row.frames)
    usual = {0, *(frames for frames, _ in counts.most_common(1))}
    return [row for row in rows if row.frames in usual]


def last_steps(rows: Sequence[MetricRow]) -> list[MetricRow]:
    """Return the rows of each person's final adapter, for each method and each variant in the `setting` column.

    In a run, that is the published adapter, whatever its step. Among a study's checkpoints, it is the last one up to
    the person's final HPO step, so that methods are compared after equally many steps. A method that has only later
    checkpoints gets its latest one. Rows of clips with an unusual length are left out.
    """
    usual = of_usual_length(rows)
    hpo = group_rows((row for row in usual if row.method == "hpo"), ["identity_id"])
    kept = []
    for members in group_rows(usual, ["method", "setting"]).values():
        for person, own in group_rows(without_checkpoints(members) or members, ["identity_id"]).items():
            hpo_step = max(row.step for row in hpo.get(person, own))
            steps = {row.step for row in own}
            step = max([step for step in steps if step <= hpo_step] or steps)
            kept += [row for row in own if row.step == step]
    return kept


def last_by_method(rows: Sequence[MetricRow]) -> dict[tuple[Any, ...], list[MetricRow]]:
    """Return the rows of `last_steps`, grouped by (method, setting, the highest step among its people).

    The groups are in the order in which result tables list the methods.
    """
    ordered = sorted(last_steps(rows), key=lambda row: (order(row.method), row.setting))
    return {
        (*key, max(row.step for row in own)): own for key, own in group_rows(ordered, ["method", "setting"]).items()
    }


def match_clips(
    methods: Sequence[Sequence[MetricRow]], measures: Sequence[str], whole: str = "identity_id"
) -> list[tuple[str, int, list[float]]]:
    """Match clips across methods by person, prompt, seed, frame count and training seed, for a paired comparison.

    Runs with the same training seed share their random draws, so they are paired. In two cases, a method that has only
    one training seed is matched even if that seed differs. The first case is an untrained method, such as the base
    model or external clips. The second is that the first method also has only one seed, because a run may use different
    seeds for SFT and HPO.

    Args:
        methods: The rows of each method.
        measures: The names of the metrics to return.
        whole: The row attribute to return as the first element of each tuple.

    Returns:
        One (value of `whole`, training seed, metric values) tuple for each clip that has every metric in every method.
            The values are ordered by method and then by metric.
    """
    several_seeds = len({row.train_seed for row in methods[0]}) > 1
    matches = []
    others = [({_key(row): row for row in rows}, _universal_seed(rows, several_seeds)) for rows in methods[1:]]
    for row in sorted(methods[0], key=lambda row: row.clip_id):
        matching = [row]
        for rows, universal_seed in others:
            key = _key(row)
            matching += [rows[key]] if key in rows else [rows[k] for k in [(*key[:-1], *universal_seed)] if k in rows]
        values = [getattr(clip, measure) for clip in matching for measure in measures]
        if len(matching) == len(methods) and all(map(_is_finite, values)):
            matches.append((str(getattr(row, whole)), row.train_seed, values))
    return matches


def estimate(rows: Sequence[MetricRow], measure: str, *, seed: int = 0) -> Interval | None:
    """Return the mean and confidence interval of a metric over the rows that have a value for it."""
    measured = sorted((row for row in rows if _is_finite(getattr(row, measure))), key=lambda row: row.clip_id)
    return hierarchical(
        [getattr(row, measure) for row in measured],
        [row.identity_id for row in measured],
        [row.train_seed for row in measured],
        seed=seed,
    )


def fvd(rows: Sequence[MetricRow], reference: Sequence[MetricRow]) -> float | None:
    """Return the Fréchet video distance between the clips of `rows` and the clips of `reference`.

    The result is None if either set has fewer than two clips with video features.
    """
    features, reference_features = (
        [row.video_features for row in side if row.video_features] for side in (rows, reference)
    )
    if min(len(features), len(reference_features)) < 2:
        return None
    from magicid.evaluation.metrics.video import frechet_distance  # Imported late because it loads torch.

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # The results document gives the sample size.
        return frechet_distance(np.array(features), np.array(reference_features))


def share_above(rows: Sequence[MetricRow], measure: str, threshold: float, *, seed: int = 0) -> Interval | None:
    """Return the fraction of clips whose metric `measure` exceeds `threshold`, with its confidence interval.

    A clip without a value counts as below the threshold.
    """
    ordered = sorted(rows, key=lambda row: row.clip_id)
    above = [float(_is_finite(value := getattr(row, measure)) and value > threshold) for row in ordered]
    return hierarchical(above, [row.identity_id for row in ordered], [row.train_seed for row in ordered], seed=seed)


def compare(
    first: Sequence[MetricRow],
    second: Sequence[MetricRow],
    measure: str,
    statistic: Statistic = difference,
    *,
    seed: int = 0,
) -> Interval | None:
    """Return the paired difference `first - second` of two methods in one metric, with its confidence interval.

    Clips are paired by person, prompt, seed and training seed. If `second` is untrained, such as the base model, it is
    paired with every training run of `first`. The result is None if no clips can be paired.

    Pass another `statistic`, such as `ratio`, to combine the two means differently.
    """
    matches = match_clips([first, second], [measure])
    if not matches:
        return None
    people, trainings, values = zip(*matches)
    return hierarchical(np.array(values), people, trainings, statistic=statistic, seed=seed)


def _key(row: MetricRow) -> tuple[Any, ...]:
    return (row.identity_id, row.prompt, row.seed, row.frames, row.train_seed)


def _universal_seed(rows: Sequence[MetricRow], other_has_several_seeds: bool) -> set[int]:
    """Return {seed} if a method's rows can be paired with any training seed of another method, or else an empty set.

    The rows must all have the same training seed. If the other method has several seeds, the rows must also come from
    an untrained model.
    """
    seeds = {row.train_seed for row in rows}
    return seeds if len(seeds) == 1 and not (other_has_several_seeds and any(row.step for row in rows)) else set()


def _is_finite(value: float | None) -> bool:
    return value is not None and bool(np.isfinite(value))
