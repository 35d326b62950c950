"""Reads per-clip metrics so that each person of a run counts once, with a published adapter, or is named as missing.

A row's `method` is, for example, `base` for the base model, `sft` after fine-tuning, or `hpo` after preference
training. An evaluation stops early if a person's first clips clearly pass, so people can have different numbers of
clips.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from magicid import adapters, storage
from magicid.adapters.versions import FINAL, HELD
from magicid.errors import StorageError
from magicid.evaluation import _modes, results, verified
from magicid.evaluation._result_rows import combine_rows, label_row, split_name, without_checkpoints
from magicid.evaluation._row_selection import seeds_after_a_stop
from magicid.people.privacy import permission
from magicid.recipe import FAST
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.schema import MetricRow, Rejected
from magicid.utils._threads import in_parallel

NOT_MEASURED = "not measured"
STOP_NOTE = "Some evaluations stopped early or are unfinished. To avoid a bias, only everyone's first clips count."


@dataclass(frozen=True)
class RowsWithNotes:
    """The rows that count, and sentences about everyone who is missing or counts in a special way."""

    rows: list[MetricRow]
    notes: list[str]


def read(locations: Sequence[str]) -> RowsWithNotes:
    """Read locations as `results.read` does, but label one that would otherwise be averaged with an earlier one.

    A run's `video_uri` becomes a full location. Raises StorageError.
    """
    rows: list[MetricRow] = []
    notes: list[str] = []
    skipped_seeds: set[int] = set()
    unlabelled: dict[tuple[Any, ...], str] = {}
    given = [split_name(location) for location in locations]
    for (location, label), short_name in zip(given, short_names([location for location, _ in given])):
        from_run = is_run(location)
        counted = _of_run(Run(location)) if from_run else RowsWithNotes(results.read([location]), [])
        notes += [f"{label or short_name}: {note}" for note in counted.notes]
        skipped_seeds |= seeds_after_a_stop(counted.rows) if from_run else set()
        clips = _clips_by_place(counted.rows, from_run=from_run)
        if not label and any(unlabelled.get(place, clip) != clip for place, clip in clips.items()):
            label = short_name
            notes.append(f"{label} has the same methods and people as an earlier location, so its rows carry its name.")
        elif not label:
            unlabelled |= clips
        rows += [label_row(row, label) for row in counted.rows]
    kept = combine_rows(row for row in rows if row.seed not in skipped_seeds)
    return RowsWithNotes(kept, [*notes, STOP_NOTE] if skipped_seeds else notes)


def is_run(location: str) -> bool:
    """Return whether a location is a run directory, or a copy of a run's evaluation. Raises StorageError."""
    if location.endswith((".parquet", ".jsonl")):
        return False
    return Run(location).has("run.json") or bool(storage.list_names(storage.join(location, "evaluation")))


def short_names(locations: Sequence[str]) -> list[str]:
    """Return each location's last component, or the whole location if another one ends in the same."""
    public = [storage.public_name(location).rstrip("/") for location in locations]
    ends = [location.rpartition("/")[2] for location in public]
    return [end if ends.count(end) == 1 else location for end, location in zip(ends, public)]


def missing_people(run: Run, measured: Collection[str]) -> dict[str, str]:
    """Return why each of the run's people who is not in `measured` has no result. Raises StorageError."""
    rejected = run.read("rejected.parquet", Rejected) if run.has("rejected.parquet") else []
    reasons = {row.name: f"failed: {row.problem}" for row in rejected if row.kind == "identity"}
    reasons |= dict.fromkeys(adapters.list_identities(run.location), NOT_MEASURED)
    for name, record in ledger.read(run).items():
        by_state = {ledger.FAILED: f"failed: {record.problem or 'no reason was stored'}", ledger.DONE: NOT_MEASURED}
        reasons[name] = by_state.get(record.state, "unfinished")
    return {name: reason for name, reason in sorted(reasons.items()) if name not in measured}


def _clips_by_place(rows: Iterable[MetricRow], *, from_run: bool) -> dict[tuple[Any, ...], str]:
    """Map the place of each clip in a table to its id. A study's files may add checkpoints and seeds to a method."""
    fields = (
        "identity_id",
        "method",
        "setting",
        *(() if from_run else ("prompt", "seed", "frames", "step", "train_seed")),
    )
    groups = results.group_rows((row for row in rows if row.method not in ("base", "renderer")), fields)
    return {place: min(row.clip_id for row in own) for place, own in groups.items()}


@dataclass(frozen=True)
class _Person:
    """All rows of one person's counted training, and those of the adapter that it published."""

    rows: list[MetricRow]
    published: list[MetricRow]
    has_other_versions: bool = False


def _of_run(run: Run) -> RowsWithNotes:
    trained = set(adapters.list_identities(run.location))
    records = ledger.read(run)
    is_only_in_versions = trained and not storage.list_files(run.path("evaluation"))  # As after a restore.
    stored = {} if is_only_in_versions else results.group_rows(results.read([run.location]), ["identity_id"])
    names = sorted({*(name for (name,) in stored), *trained})

    def read_person(name: str) -> _Person:
        rows = stored.get((name,), [])
        if name in trained:
            return _newest_measured(run, name, rows, records[name].adapter if name in records else None)
        return _Person(rows, [row for row in rows if row.method == "hpo"])  # The rows were copied without the adapters.

    people = dict(zip(names, in_parallel(read_person, names)))
    rows = [row for person in people.values() for row in person.rows]
    if not rows:
        action = "give a run whose evaluation has finished, or use `magicid compare` for a pilot's variants"
        raise StorageError(f"{storage.public_name(run.location)} holds no results", action)
    missing = missing_people(run, {name for name, person in people.items() if person.published})
    denied = set(filter(permission.read(run.location).denial_reason, missing))
    notes = [f"{name} is not counted ({reason})." for name, reason in missing.items() if name not in denied]
    if _modes.judged_quality(run) == FAST:
        notes.append("all clips, including the base model's, were generated in fast mode.")
    if denied:
        notes.append(f"people without consent are not named here; {len(denied)} of them had no result.")
    # Omitting the people for whom HPO did not beat its start would flatter HPO.
    kept_sft = [row for person in people.values() for row in person.published if row.method == "sft"]
    if kept_sft and (hpo := next((row for row in rows if row.method == "hpo"), None)):
        rows += [replace(row, method="hpo", train_seed=hpo.train_seed) for row in kept_sft]
        listed = ", ".join(sorted({row.identity_id for row in kept_sft}))
        notes.append(f"the job published the SFT adapter of {listed}, which therefore also counts under HPO.")
    if several := [name for name, person in people.items() if person.has_other_versions]:
        notes.append(
            f"the newest measured version of {', '.join(several)} counts. `magicid compare` takes any version."
        )
    return RowsWithNotes([replace(row, video_uri=row.video_uri and run.path(row.video_uri)) for row in rows], notes)


def _newest_measured(run: Run, name: str, latest: list[MetricRow], last_trained: str | None) -> _Person:
    """Find a person's newest version with held-out clips.

    `latest` has the rows of their latest training, whose version `last_trained` precedes any that was added by hand.
    """
    manifests = reversed(adapters.list_manifests(run.location, name))
    versions = [ref.version for ref, manifest in manifests if adapters.release_of(manifest) in (FINAL, HELD)]
    for version in sorted(versions, key=lambda version: version != last_trained):
        rows = latest
        if not verified.of_version(without_checkpoints(rows), version):
            rows = verified.read_held_out(run, name, version)
        final = without_checkpoints(rows)
        if published := verified.of_version(final, version):
            others = {row.clip_id for row in final if row.method == "hpo"} - {row.clip_id for row in published}
            return _Person([row for row in rows if row.clip_id not in others], published, len(versions) > 1)
    return _Person(latest, [])
