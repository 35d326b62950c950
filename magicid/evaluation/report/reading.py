"""Reads the report's data from a run directory. Missing parts are omitted, and unreadable parts are listed."""

from __future__ import annotations

from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache, partial
from typing import Any

from magicid import adapters, storage
from magicid.adapters import revisions
from magicid.errors import IdentityError, MagicIDError
from magicid.evaluation import verified
from magicid.evaluation._all_verdicts import assess_everyone
from magicid.evaluation._modes import BaseMotion
from magicid.evaluation.report import losses
from magicid.evaluation.report.losses import Losses
from magicid.evaluation.verdict import Assessor, Verdict
from magicid.people.privacy import permission
from magicid.people.privacy.taken_down import allowed_copies
from magicid.recipe import FAST, STANDARD
from magicid.runs import ledger, stills
from magicid.runs.directory import Run, candidates_uri, training_uri
from magicid.runs.stills import StillSet
from magicid.schema import STILL_CLIP, Candidate, Identity, MetricRow, Pair, Rejected, RewardRow
from magicid.version import describe

STAGES = ("sft", "hpo")
_THREADS = 8  # Each person takes several requests to the storage.
LogRows = list[dict[str, float]]


@dataclass(frozen=True)
class IdentityData:
    """One identity and everything that the run produced for it.

    Attributes:
        clips: The rewards of each clip, and whether pair selection placed it on a Pareto front.
        pairs: The preference pairs, or None if pair selection has not run.
        validation: The validation clips as (step, URI), sorted by step.
        candidates: The HPO checkpoints from which the first round's adapter was chosen.
        rounds: The scores of each HPO round's starting adapter and of its chosen checkpoint, by round.
        stills: The stills that SFT has generated so far.
        retention: The entry of that name in the manifest of the version that the latest training published.
        taken_down: The paths of the photos that must not be shown.
    """

    identity: Identity
    clips: list[RewardRow]
    pairs: list[Pair] | None
    dropped: list[Rejected]
    logs: dict[str, LogRows]
    validation: list[tuple[int, str]]
    undecoded: int  # The number of validation samples that an older version stored only as latents.
    evaluation: list[MetricRow]
    manifests: list[dict[str, Any]]  # Oldest first, without a pilot's variants.
    candidates: list[Candidate] = field(default_factory=list)
    rounds: dict[int, tuple[Candidate, Candidate]] = field(default_factory=dict)
    stills: list[StillSet] = field(default_factory=list)
    retention: dict[str, float] = field(default_factory=dict)
    taken_down: set[str] = field(default_factory=set)


@dataclass(frozen=True)
class Contents:
    """All data that a run's report shows.

    `begun` and `ended` are the run's start and end times in UTC. They are None if the storage provides no time.

    `readiness` has everyone, worst first. `people` has those who are shown in full, by id. `evaluation` has the rows of
    the first identities by id instead, because the worst people would distort the comparison of the methods.
    """

    run: Run
    recipe_name: str
    recipe_toml: str
    by_prompt: bool  # Whether the Pareto fronts were computed per prompt.
    version: str  # The magicid version that started the run.
    begun: datetime | None
    ended: datetime | None
    people: list[IdentityData]
    evaluation: list[MetricRow]
    clips: int
    rejected: list[Rejected]
    unreadable: list[str] = field(default_factory=list)
    left_out: int = 0  # The number of identities that the report does not show in full.
    quality: str = STANDARD  # The recipe's `evaluation.quality`.
    passes: tuple[int, ...] = ()  # The transformer passes of a standard and a fast clip, if the run has fast clips.
    readiness: list[Verdict] = field(default_factory=list)
    threshold: float | None = None  # The face similarity from which a clip is verified.
    losses: dict[str, Losses] = field(default_factory=dict)  # Everyone's, by id.
    ready_share: float | None = None  # The recipe's `evaluation.ready_share`.
    first_photos: dict[str, str | None] = field(default_factory=dict)  # Everyone's, by id.
    base_motion: BaseMotion | None = None  # The comparison of the base model's two modes, if the run needs one.

    @property
    def bases(self) -> list[str]:
        """The hashes of the base models that the adapters were trained on."""
        hashes = (
            str(manifest["base_sha256"])
            for person in self.people
            for manifest in person.manifests
            if manifest.get("base_sha256")
        )
        return sorted(set(hashes))


def read(run: Run, limit: int, details: Collection[str] = ()) -> Contents:
    """Read the report's data from a run, which may be unfinished.

    The worst `limit` identities and those in `details` are read in full. People who withdrew consent are excluded.

    Raises:
        IdentityError: `details` has an unknown id.
        StorageError: The consent state cannot be read.
    """
    unreadable: list[str] = []

    def attempt[T](load: Callable[[], T], default: T) -> T:
        try:
            return load()
        except MagicIDError as error:
            unreadable.append(str(error))
            return default

    def table[T](name: str, cls: type[T]) -> list[T]:
        return attempt(lambda: run.read(name, cls), []) if run.has(name) else []

    marker: dict[str, Any] = attempt(lambda: storage.read_json(run.path("run.json")), {}) if run.has("run.json") else {}
    toml = attempt(lambda: storage.read_bytes(run.path("recipe.toml")).decode(), "") if run.has("recipe.toml") else ""

    settings = attempt(run.recipe, None) if toml else None
    rejected = table("rejected.parquet", Rejected)
    no_ids: list[str] = []
    refusals = permission.read(run.location)
    names = {name for name in attempt(run.identity_ids, no_ids) if refusals.denial_reason(name) is None}
    if unknown := sorted(set(details) - names):
        action = "give an id that has a photo in the report's first table"
        raise IdentityError(f"the run has no usable identity {', '.join(unknown)}", action)
    assessor = Assessor(run, attempt(partial(ledger.read, run), {}), refusals)
    published = attempt(partial(adapters.list_identities, run.location), no_ids)
    readiness = assess_everyone(assessor, {*names, *published}, refusals)
    versions = {row.identity_id: row.version for row in readiness}

    @cache
    def held_out(name: str) -> list[MetricRow]:
        return attempt(partial(verified.read_held_out, run, name, versions[name]), [])

    def person(name: str) -> IdentityData | None:
        identity = attempt(lambda: run.identity(name), None)
        if identity is None:
            return None
        candidates = table(candidates_uri(name), Candidate)
        rounds = {number: table(candidates_uri(name, number), Candidate) for number in run.hpo_rounds(name)}
        steps, undecoded = _legacy_validation_clips(run, name)
        logs = {stage: _read_log(attempt, run, training_uri(name, stage, "log.parquet")) for stage in STAGES}
        files = storage.list_files(run.path("adapters", name), "manifest.json")
        manifests = [attempt(partial(storage.read_json, file), None) for file in files]
        return IdentityData(
            identity=identity,
            clips=table(f"rewards/{name}.parquet", RewardRow),
            pairs=table(f"pairs/{name}.parquet", Pair) if run.has(f"pairs/{name}.parquet") else None,
            dropped=table(f"pairs/{name}.rejected.parquet", Rejected),
            logs={stage: rows for stage, rows in logs.items() if rows},
            validation=[(candidate.step, candidate.video_uri) for candidate in candidates if candidate.video_uri]
            or steps,
            undecoded=undecoded,
            evaluation=held_out(name),
            manifests=sorted(
                (each for each in manifests if isinstance(each, dict) and each and not each.get("variant")),
                key=lambda manifest: adapters.version_order(manifest, str(manifest.get("version"))),
            ),
            candidates=candidates,
            rounds={number: (rows[0], row) for number, rows in rounds.items() for row in rows if row.chosen},
            stills=attempt(partial(stills.read, run, name), []),
            retention=attempt(lambda: revisions.retention_of(run, name, revisions.read(run, name).published), {}),
            taken_down=set(identity.photos).difference(attempt(partial(allowed_copies, run.location, identity), [])),
        )

    def losses_of(name: str) -> Losses:
        return attempt(lambda: losses.read(run, run.identity(name), settings) if settings else {}, {})

    def first_photo(name: str) -> str | None:
        return attempt(lambda: next(iter(allowed_copies(run.location, run.identity(name))), None), None)

    with ThreadPoolExecutor(_THREADS) as pool:
        first_photos = dict(zip(names, pool.map(first_photo, names)))
        used_losses = dict(zip(sorted(names), pool.map(losses_of, sorted(names))))
    worst = [row.identity_id for row in readiness if row.identity_id in names][:limit]
    people = [data for name in sorted({*worst, *details}) if (data := person(name)) is not None]
    return Contents(
        run=run,
        recipe_name=str(marker.get("recipe", "unknown recipe")),
        recipe_toml=toml,
        by_prompt=settings is not None and settings.selection.fronts == "prompt",
        version=describe(str(marker.get("magicid", "unknown")), marker.get("magicid_commit", "")),
        begun=_modified(run, "run.json"),
        ended=_modified(run, "rejected.parquet"),
        people=people,
        evaluation=[row for name in sorted(names)[:limit] for row in held_out(name)],
        clips=len({clip.clip_id for data in people for clip in data.clips if clip.kind != STILL_CLIP})
        + len({row.clip_id for data in people for row in data.evaluation if row.error is None}),
        rejected=list(dict.fromkeys(rejected)),
        unreadable=sorted(set(unreadable)),
        left_out=len(names) - len(people),
        quality=settings.evaluation.quality if settings else STANDARD,
        passes=(settings.passes(STANDARD), settings.passes(FAST)) if settings and settings.makes_fast_clips else (),
        readiness=readiness,
        threshold=assessor.settings.same_person,
        ready_share=assessor.settings.ready_share,
        first_photos=first_photos,
        losses=used_losses,
        base_motion=assessor.base_motion,
    )


def _read_log(attempt: Callable[..., Any], run: Run, name: str) -> LogRows:
    rows = attempt(lambda: storage.read_table(run.path(name)), []) if run.has(name) else []
    return sorted((row for row in rows if row.get("step") is not None), key=lambda row: float(row["step"]))


def _legacy_validation_clips(run: Run, identity_id: str) -> tuple[list[tuple[int, str]], int]:
    """Find an identity's validation clips in a run that an older version of magicid wrote.

    Returns:
        A (step, URI) pair for each MP4 clip, and the number of samples that were saved only as latents.
    """
    folder = training_uri(identity_id, "hpo", "validation")
    names = {file.rsplit("/", 1)[-1] for file in storage.list_files(run.path(folder))}
    clips = {name.removesuffix(".mp4") for name in names if name.endswith(".mp4")}
    latents = {name.removesuffix(".safetensors") for name in names if name.endswith(".safetensors")}
    numbered = [(int("".join(c for c in name if c.isdigit()) or 0), f"{folder}/{name}.mp4") for name in clips]
    return sorted(numbered), len(latents - clips)


def _modified(run: Run, name: str) -> datetime | None:
    fs, path = storage.open_fs(run.path(name))
    try:
        modified = fs.modified(path)
    except OSError, NotImplementedError:  # Some file systems have no modification times.
        return None
    return modified.astimezone(UTC) if isinstance(modified, datetime) else None
