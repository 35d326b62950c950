"""Finds the files of per-clip metrics, and combines their rows."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

from magicid import storage
from magicid.errors import StorageError
from magicid.schema import MetricRow, face_definition

_RUN_SUBDIRECTORIES = ("evaluation", "curve")
BY = ("method", "setting", "step")
T = TypeVar("T")
_log = logging.getLogger(__name__)


class CheckpointRow(MetricRow):
    """A row from a run's `curve` folder. Its adapter was not published, although it may have the higher step."""


def label_row(row: MetricRow, name: str) -> MetricRow:
    if not name or row.method in ("base", "renderer"):
        return row
    return dataclasses.replace(row, setting=f"{name}, {row.setting}" if row.setting else name)


def combine_rows(rows: Iterable[MetricRow]) -> list[MetricRow]:
    """Remove the duplicate, validation and superseded rows, and check that the rest can be combined."""
    same_clip = group_rows(rows, ["identity_id", *BY, "train_seed", "clip_id"]).values()
    distinct = [(without_checkpoints(copies) or copies)[-1] for copies in same_clip]
    current = without_superseded([row for row in distinct if row.method != "validation"])
    _check_definitions(current)
    return current


def without_checkpoints(rows: Iterable[MetricRow]) -> list[MetricRow]:
    return [row for row in rows if not isinstance(row, CheckpointRow)]


def _check_definitions(rows: Sequence[MetricRow]) -> None:
    """Reject rows of different definitions that would be averaged, and warn about those that would be compared."""
    measured = [row for row in rows if row.face_sim is not None]
    if len({face_definition(row.definition) for row in measured}) < 2:
        return
    for (method, *_), members in group_rows(measured, BY).items():
        if len({face_definition(row.definition) for row in members}) > 1:
            raise StorageError(
                f"the results of {method!r} were measured with different values of rewards.definition",
                "read them separately, or measure all clips with one recipe",
            )
    _log.warning(
        "these results were measured with different values of rewards.definition, so their face metrics are comparable "
        "only for clips that show one face throughout"
    )


def without_superseded(rows: Sequence[MetricRow]) -> list[MetricRow]:
    """Return the rows, keeping only the newest revision of the video model's sampling code for each person.

    If a run resumes after a fix to the sampler, it regenerates the evaluation clips of its unfinished people. Their
    older rows must not be counted as well.
    """
    newest: dict[tuple[str, str, str], int] = {}
    keys = [(row.identity_id, row.base_sha256, row.setting) for row in rows]
    for key, row in zip(keys, rows):
        newest[key] = max(row.model_revision or 0, newest.get(key, 0))
    return [row for key, row in zip(keys, rows) if (row.model_revision or 0) == newest[key]]


def split_name(given: str) -> tuple[str, str]:
    """Split `LOCATION=NAME` into (location, name).

    The name is empty if `given` has no `=`, or if the `=` is part of the path.
    """
    location, equals, name = given.rpartition("=")
    return (given, "") if not equals or "/" in name or result_files(given) else (location, name)


def result_files(location: str) -> list[str]:
    """Return the result files at a location, which may be a file, a run directory or another folder."""
    if location.endswith((".parquet", ".jsonl")):
        return [location]
    run_files = [file for name in _RUN_SUBDIRECTORIES for file in storage.list_files(storage.join(location, name))]
    return [file for file in run_files or storage.list_files(location) if file.endswith((".parquet", ".jsonl"))]


def group_rows(rows: Iterable[T], by: Sequence[str]) -> dict[tuple[Any, ...], list[T]]:
    """Group rows by the values of the fields `by`, in order of first appearance."""
    groups: dict[tuple[Any, ...], list[T]] = {}
    for row in rows:
        groups.setdefault(tuple(getattr(row, name) for name in by), []).append(row)
    return groups
