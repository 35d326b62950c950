"""What the report shows, read from a run directory. Whatever is missing or unreadable is left out and said."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any, TypeVar

from magicid import adapters, storage
from magicid.errors import MagicIDError
from magicid.evaluation.results import grouped, without_superseded
from magicid.people import permission
from magicid.runs.directory import Run, candidates_uri, training_uri
from magicid.schema import STILL_CLIP, Candidate, Identity, MetricRow, Pair, Rejected, RewardRow

STAGES = ("sft", "hpo")
LogRows = list[dict[str, float]]
T = TypeVar("T")


@dataclass(frozen=True)
class Person:
    """One identity and all that was made for it.

    `clips` are as the selection saw them, with its fronts. `pairs` is null where it did not happen. `validation` holds
    (step, URI) by rising step, `candidates` the adapters of which one was published.
    """

    identity: Identity
    clips: list[RewardRow]
    pairs: list[Pair] | None
    dropped: list[Rejected]
    logs: dict[str, LogRows]
    validation: list[tuple[int, str]]
    undecoded: int  # validation samples of an earlier version that are latents only
    evaluation: list[MetricRow]
    manifests: list[dict[str, Any]]  # oldest first
    candidates: list[Candidate] = field(default_factory=list)


@dataclass(frozen=True)
class Contents:
    """A whole run. Times are UTC; `begun` and `ended` are null where the storage keeps none."""

    run: Run
    recipe_name: str
    recipe_toml: str
    by_prompt: bool  # whether clips were compared with those of their prompt alone
    version: str  # of magicid, when the run was begun
    begun: datetime | None
    ended: datetime | None
    people: list[Person]
    evaluation: list[MetricRow]
    clips: int
    rejected: list[Rejected]
    unreadable: list[str] = field(default_factory=list)
    left_out: int = 0  # identities beyond the limit

    @property
    def bases(self) -> list[str]:
        """Hashes of the base models the adapters were made for."""
        found = (str(m["base_sha256"]) for person in self.people for m in person.manifests if m.get("base_sha256"))
        return sorted(set(found))


def read(run: Run, limit: int) -> Contents:
    """Read a run directory, finished or not; of more than `limit` identities, the first.

    Who has withdrawn is not shown. Raises StorageError: that cannot be known.
    """
    unreadable: list[str] = []

    def attempt(make: Callable[[], T], otherwise: T) -> T:
        try:
            return make()
        except MagicIDError as error:
            unreadable.append(str(error))
            return otherwise

    def table(name: str, cls: type[T]) -> list[T]:
        return attempt(lambda: run.read(name, cls), []) if run.has(name) else []

    marker: dict[str, Any] = attempt(lambda: storage.read_json(run.path("run.json")), {}) if run.has("run.json") else {}
    toml = attempt(lambda: storage.read_bytes(run.path("recipe.toml")).decode(), "") if run.has("recipe.toml") else ""

    settings = attempt(run.recipe, None) if toml else None
    rejected = table("rejected.parquet", Rejected)

    def person(name: str) -> Person | None:
        identity = attempt(lambda: run.identity(name), None)
        if identity is None:
            return None
        candidates = table(candidates_uri(name), Candidate)
        steps, undecoded = _validation(run, name)
        logs = {stage: _log(attempt, run, training_uri(name, stage, "log.parquet")) for stage in STAGES}
        files = storage.list_files(run.path("adapters", name), "manifest.json")
        manifests = [attempt(partial(storage.read_json, file), None) for file in files]
        return Person(
            identity=identity,
            clips=table(f"rewards/{name}.parquet", RewardRow),
            pairs=table(f"pairs/{name}.parquet", Pair) if run.has(f"pairs/{name}.parquet") else None,
            dropped=table(f"pairs/{name}.rejected.parquet", Rejected),
            logs={stage: rows for stage, rows in logs.items() if rows},
            validation=[(c.step, c.video_uri) for c in candidates if c.video_uri] or steps,
            undecoded=undecoded,
            evaluation=_held_out(attempt(lambda: run.read_parts(f"evaluation/{name}", MetricRow), [])),
            manifests=sorted(
                (m for m in manifests if isinstance(m, dict) and m),
                key=lambda m: adapters.version_order(m, str(m.get("version"))),
            ),
            candidates=candidates,
        )

    none: list[str] = []
    refusals = permission.read(run.location)
    names = [name for name in attempt(run.identity_ids, none) if refusals.said(name) is None]
    people = [found for name in names[:limit] if (found := person(name)) is not None]
    evaluation = [row for found in people for row in found.evaluation]
    return Contents(
        run=run,
        recipe_name=str(marker.get("recipe", "unknown recipe")),
        recipe_toml=toml,
        by_prompt=settings is not None and settings.selection.fronts == "prompt",
        version=str(marker.get("magicid", "unknown")),
        begun=_modified(run, "run.json"),
        ended=_modified(run, "rejected.parquet"),
        people=people,
        evaluation=evaluation,
        clips=len({clip.clip_id for found in people for clip in found.clips if clip.kind != STILL_CLIP})
        + len({row.clip_id for row in evaluation if row.error is None}),
        rejected=rejected,
        unreadable=unreadable,
        left_out=len(names) - len(people),
    )


def _held_out(rows: list[MetricRow]) -> list[MetricRow]:
    """Each method, prompt and seed once, a try that went well before one that failed, in the order of seeds.

    A trainer's samples are shown beside the curves.
    """
    current = without_superseded([row for row in rows if row.method != "validation"])
    clips = grouped(current, ["identity_id", "method", "prompt", "seed"])
    kept = [next((row for row in tries if row.error is None), tries[-1]) for tries in clips.values()]
    return sorted(kept, key=lambda row: (row.identity_id, row.seed, row.prompt))


def _log(attempt: Callable[..., Any], run: Run, name: str) -> LogRows:
    rows = attempt(lambda: storage.read_table(run.path(name)), []) if run.has(name) else []
    return sorted((row for row in rows if row.get("step") is not None), key=lambda row: float(row["step"]))


def _validation(run: Run, identity_id: str) -> tuple[list[tuple[int, str]], int]:
    """Validation clips of earlier versions by step (`step-000060.mp4`), and how many are kept as latents only."""
    folder = training_uri(identity_id, "hpo", "validation")
    names = {file.rsplit("/", 1)[-1] for file in storage.list_files(run.path(folder))}
    clips = {name.removesuffix(".mp4") for name in names if name.endswith(".mp4")}
    latents = {name.removesuffix(".safetensors") for name in names if name.endswith(".safetensors")}
    numbered = [(int("".join(c for c in name if c.isdigit()) or 0), f"{folder}/{name}.mp4") for name in clips]
    return sorted(numbered), len(latents - clips)


def _modified(run: Run, name: str) -> datetime | None:
    fs, path = storage.open_fs(run.path(name))
    try:
        when = fs.modified(path)
    except (OSError, NotImplementedError):
        return None
    return when.astimezone(UTC) if isinstance(when, datetime) else None
