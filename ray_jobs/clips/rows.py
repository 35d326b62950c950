"""Writes the scores of finished clips to Parquet files in the run directory, and returns summaries for the driver.

A clip's row holds a face embedding for every frame, and each identity has hundreds of clips. That is too much data to
send to the driver, so the last actor pool writes the rows itself. Each file's name is a hash of its clips' ids, so a
block that is processed twice after a node failure still produces only one file.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from magicid import schema
from magicid.errors import IdentityError
from magicid.runs.directory import Run, rows_folder
from magicid.schema import CURVE_CLIP, EVALUATION_CLIP, MODE_CLIP, Clip, ClipSummary, MetricRow, ScoredClip, to_row
from magicid.storage import sha256_json

_NULL_METRICS = {"face_sim": None, "face_detect_rate": None, "dynamic_magnitude": None, "prompt_score": None}
_ZERO_SIZE = {"fps": 0, "frames": 0, "height": 0, "width": 0}


@dataclass(frozen=True)
class MeasuredClip(ScoredClip):
    """A clip together with its evaluation metrics, or with the reason why it could not be measured."""

    metrics: MetricRow | None = None


def is_measured(clip: Clip) -> bool:
    """Return whether this clip gets metrics, either for a specific person or to compare the base model's modes."""
    return clip.kind == MODE_CLIP or (clip.kind in (EVALUATION_CLIP, CURVE_CLIP) and clip.identity_id is not None)


def failure(row: ScoredClip | MetricRow) -> str | None:
    """Return the clip's error if the clip should be retried when the run resumes, and otherwise None.

    A clip in which no face was found is not retried.
    """
    if row.error or not isinstance(row, ScoredClip):
        return row.error
    errors = (row.reward_error(name) for name in (*schema.REWARD_NAMES, *row.extra_errors) if name != "identity")
    return next(filter(None, errors), None)


def deduplicate_rows[Row: ScoredClip | MetricRow](rows: Iterable[Row]) -> dict[str, Row]:
    """Choose one row for each clip id, from rows that may contain several attempts at the same clip.

    A successful row is preferred to a failed one. After that, a row is preferred if it also has the latents of the
    clip's repeated first frame (`still_uri`), which older rows lack.
    """
    kept: dict[str, Row] = {}
    for row in sorted(rows, key=lambda row: (bool(failure(row)), not getattr(row, "still_uri", None))):
        kept.setdefault(row.clip_id, row)
    return kept


def block_name(clips: Sequence[Clip | ClipSummary]) -> str:
    """Return a hash that identifies a set of clips, regardless of their order."""
    return sha256_json(sorted([clip.kind, clip.identity_id or "", clip.clip_id] for clip in clips))[:32]


def keep(run: Run, clips: Sequence[ScoredClip]) -> list[ClipSummary]:
    """Write the results of a block of clips to one Parquet file, and return a summary of each clip.

    All clips must belong in the same folder. Raises StorageError if the file cannot be written.
    """
    first = clips[0]
    table = rows_folder(first)
    with suppress(IdentityError):  # The person was deleted, which must not fail the other people's pass.
        if is_measured(first):
            run.append(table, map(_metrics, clips), MetricRow, part=block_name(clips))
        else:
            run.append(table, clips, ScoredClip, part=block_name(clips))
    return [_summary(clip) for clip in clips]


def _summary(clip: ScoredClip) -> ClipSummary:
    row = _metrics(clip) if is_measured(clip) else clip
    return schema.from_row(ClipSummary, {**to_row(clip), "error": row.error, "again": failure(row)})


def _metrics(clip: ScoredClip) -> MetricRow:
    metrics = clip.metrics if isinstance(clip, MeasuredClip) else None
    metrics = metrics or metric_row(clip, {"error": clip.error or "it was not measured"})
    return replace(metrics, rewards=clip.extra_rewards)


def metric_row(clip: Clip, values: dict[str, Any]) -> MetricRow:
    """Build a clip's `MetricRow` from `values`. Metrics that `values` lacks are null."""
    made_by = {"adapter_sha256": clip.adapter_sha256 or "", "identity_id": clip.identity_id or ""}
    return schema.from_row(MetricRow, {**_NULL_METRICS, **_ZERO_SIZE, **to_row(clip), **made_by, **values})
