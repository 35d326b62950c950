"""Runs the real driver code without Ray. Photo checks, clips, training and publishing are replaced by instant stubs."""

from __future__ import annotations

import io
import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from rich.console import Console

from magicid import adapters, recipe, storage
from magicid.people.originals import settings_sha256
from magicid.recipe import Recipe
from magicid.runs import layout, ledger
from magicid.runs.directory import Run, identity_uri, training_uri
from magicid.runs.lease import Lease
from magicid.runs.ledger import Record
from magicid.schema import Candidate, Identity, Rejected
from ray_jobs import customize, short_tasks
from ray_jobs.clips import passes
from ray_jobs.clips.rows import MeasuredClip, keep, metric_row
from ray_jobs.job import Job
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.monitoring.progress import Display
from ray_jobs.people import checks
from ray_jobs.training import trainers
from ray_jobs.training.turns import Ended

SMALL: dict[str, Any] = {"repository.trained_clips": 2, "evaluation.clips": 1, "fleet.manifest_s": 0.01}


class NoMetrics:
    """A stub for `FleetMetrics` that ignores every call."""

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *_: None


@dataclass
class Outcome:
    """The work that a run did, and its final records. The entries of `trained` have the form `<id>/<stage>`."""

    records: Mapping[str, Record] = field(default_factory=dict)
    rejected: list[Rejected] = field(default_factory=list)
    made: list[str] = field(default_factory=list)
    trained: list[str] = field(default_factory=list)
    published: list[str] = field(default_factory=list)

    def states(self) -> dict[str, str]:
        return {name: record.state for name, record in self.records.items()}


def person(name: str, owner: str = "a", **columns: object) -> dict[str, object]:
    return {"id": name, "owner": owner, "photos": ["x.png"], **columns}


def manifest(folder: Path, rows: Sequence[Mapping[str, object]]) -> str:
    file = folder / "people.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(file)


def settings(**overrides: object) -> Recipe:
    return recipe.load("face-world", SMALL | {key.replace("__", "."): value for key, value in overrides.items()})


def start(
    people: str,
    out: Path,
    run_recipe: Recipe | None = None,
    at: Mapping[str, Callable[[Accounts, str], None]] | None = None,
    gpus: int = 0,
) -> Outcome:
    """Start or resume a run.

    Args:
        at: callbacks that each run once, when a stage starts. The keys are `<stage>` or `<id>/<stage>`.
        gpus: the cluster's number of GPUs, which determines the wave size.
    """
    run_recipe, run, outcome, at = run_recipe or settings(), Run(str(out)), Outcome(), dict(at or {})
    progress = Accounts.progress

    def hooked(accounts: Accounts, name: str, stage: str, *rest: Any) -> None:
        progress(accounts, name, stage, *rest)
        for moment in (stage, f"{name}/{stage}"):
            if hook := at.pop(moment, None):
                hook(accounts, name)

    def check(_: Recipe, run: Run, job: str, rows: Sequence[Any]) -> Iterator[tuple[str, None]]:
        for row in rows:
            digests = [storage.sha256_bytes(storage.read_bytes(p)) if Path(p).exists() else "" for p in row.photos]
            identity = Identity(
                row.id, row.owner, [f"identities/{row.id}/photo-1.png"], row.class_word or "person",
                overrides=row.overrides, originals=digests if all(digests) else [], row_sha256=settings_sha256(row),
            )  # fmt: skip
            run.write(identity_uri(row.id), [identity], Identity)
            yield row.id, None

    def clips(_: Recipe, run: Run, job: str, wanted: Sequence[Any]) -> Iterator[list[Any]]:
        for block in passes.blocks(wanted):
            outcome.made += [clip.clip_id for clip in block]
            rows = [replace(clip, video_uri="v", latents_uri="l") for clip in block]
            yield keep(run, [MeasuredClip(**vars(row), metrics=metric_row(row, {})) for row in rows])

    def train(
        _: Recipe, run: Run, trainings: Sequence[Any], on_progress: object, on_end: Callable[[str, Ended], None]
    ) -> None:
        for training in trainings:
            weights = {"lora": np.frombuffer(f"{training.identity_id}/{training.stage}".encode(), np.uint8)}
            storage.write_arrays(
                run.path(training_uri(training.identity_id, training.stage, adapters.WEIGHTS_NAME)), weights
            )
            outcome.trained.append(f"{training.identity_id}/{training.stage}")
            on_end(training.identity_id, Ended("", 1, 2.0))

    def call(job: Job, function: Callable[..., Any], *arguments: Any) -> Any:
        if function is short_tasks.choose_pairs:
            return Counter(P_still=1)
        if function is short_tasks.choose_adapter:
            return Candidate(min(arguments[3]), 0.9, 1.0)
        if function is short_tasks.publish:
            outcome.published.append(arguments[3])
            storage.write_json(run.path("adapters", arguments[3], "v", "manifest.json"), {})
            return "v"
        return function(*arguments)

    def end(accounts: Accounts, *_: Any) -> int:
        outcome.rejected = accounts.rejected
        return 0

    lease = Lease.take(run, 60)
    run.open(run_recipe, "base")
    try:
        with ExitStack() as stack:
            for owner, name, stand_in in (
                (Accounts, "progress", hooked), (checks, "check", check), (passes, "_pass", clips), (Job, "call", call),
                (trainers, "train", train), (customize, "FleetMetrics", NoMetrics), (customize, "summarise", end),
                (customize, "write_report", lambda _: ""), (customize, "base_sha256", lambda _: "base"),
                (customize.ray, "cluster_resources", lambda: {"CPU": 2.0, "GPU": float(gpus)}),
            ):  # fmt: skip
                stack.enter_context(patch.object(owner, name, stand_in))
            customize._drive(run_recipe, run, people, Display(Console(file=io.StringIO())), lease)
    finally:
        lease.release()
        outcome.records = ledger.read(run)
    assert layout.undeclared(storage.list_relative(run.location)) == [], "declare them in magicid/runs/layout.py"
    return outcome
