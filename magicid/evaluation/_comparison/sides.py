"""Reads the sets of measured clips that are compared, which are called sides.

A side consists of the evaluation clips of one adapter version per person in a run, or of the output of
`magicid evaluate`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from magicid import adapters, storage
from magicid.adapters import revisions
from magicid.adapters.versions import folder_of
from magicid.errors import AdapterError, MagicIDError, StorageError
from magicid.evaluation import _modes, _published, _setup, results, verified
from magicid.evaluation._result_rows import split_name
from magicid.evaluation._setup import Setup
from magicid.evaluation.verdict import Assessor, State, Verdict
from magicid.recipe import FAST, Quality
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from magicid.utils._threads import in_parallel

_SHORTEST_VERSION = 4  # Fewer digits are the number of a training.


@dataclass(frozen=True)
class PersonCost:
    """The estimated cost of training and evaluating one person, in a unit such as "H100-hours"."""

    amount: float
    unit: str

    def __str__(self) -> str:
        return f"{self.amount:.3g} {self.unit}"


@dataclass(frozen=True)
class Side:
    """One set of measured clips in a comparison.

    Attributes:
        rows: One row per person, prompt and seed. `video_uri` is a full location.
        missing: The reason why each further person has no rows.
        ready: The people whose verdict is `ready`, or None if the side has no verdicts.
        hours: The cost for all of its people, or None if it is unknown.
        uses_gpus: Whether these are GPU-hours. Otherwise, they are the hours of CPU workers.
        setup: How the rows were measured, or None if that is unknown.
        notes: Sentences for the reader, which name no person.
        untried: The people in `missing` who have not failed, for example because they are still waiting.
        photos: The hashes of the photos against which each person was scored, where they are known.
        changes, cost: A pilot variant's overrides as `key=value`, and its cost in a full run.
        problems: The first problem in the verdict of each person who is not ready.
        quality: The mode of its clips, or None if that is unknown.
        base_motion: The share of the base model's motion that fast mode keeps, if its clips are fast.
    """

    name: str
    rows: list[MetricRow]
    run: Run | None = None
    versions: dict[str, str] = field(default_factory=dict)
    missing: dict[str, str] = field(default_factory=dict)
    ready: set[str] | None = None
    hours: float | None = None
    uses_gpus: bool = True
    setup: Setup | None = None
    notes: list[str] = field(default_factory=list)
    untried: set[str] = field(default_factory=set)
    photos: dict[str, set[str]] = field(default_factory=dict)
    changes: list[str] = field(default_factory=list)
    cost: PersonCost | None = None
    problems: dict[str, str] = field(default_factory=dict)
    quality: Quality | None = None
    base_motion: _modes.BaseMotion | None = None

    @property
    def people(self) -> set[str]:
        """Everyone, including those without rows."""
        return {*(row.identity_id for row in self.rows), *self.missing}

    @property
    def tried(self) -> set[str]:
        """The people who have rows or have failed."""
        return self.people - self.untried

    @property
    def hours_unit(self) -> str:
        """The unit of `hours`."""
        return "GPU-hours" if self.uses_gpus else "CPU worker-hours"

    @property
    def summary(self) -> str:
        """The ready people and the cost as text, such as "4 of 5 ready, 9.80 GPU-hours"."""
        ready = "no verdicts" if self.ready is None else f"{len(self.ready)} of {len(self.people)} ready"
        ready += _modes.label(self.quality)
        if self.cost:
            return f"{ready}, an estimated {self.cost} of computation per person"
        unit = self.hours_unit
        return f"{ready}, {unit} unknown" if self.hours is None else f"{ready}, {self.hours:,.2f} {unit}"

    def without(self, people: set[str]) -> Side:
        """Return the side without any mention of these people."""
        return replace(
            self,
            rows=[row for row in self.rows if row.identity_id not in people],
            versions={name: version for name, version in self.versions.items() if name not in people},
            missing={name: reason for name, reason in self.missing.items() if name not in people},
            ready=None if self.ready is None else self.ready - people,
            untried=self.untried - people,
            photos={name: hashes for name, hashes in self.photos.items() if name not in people},
            problems={name: problem for name, problem in self.problems.items() if name not in people},
        )


def of_versions(
    run: Run,
    name: str,
    versions: Mapping[str, str],
    failed: Mapping[str, str] | None = None,
    gpu_hours: float | None = None,
) -> Side:
    """Read the side that consists of one version per person. `failed` says why each further person has none.

    Raises:
        StorageError: The run cannot be read.
    """
    assessor = Assessor(run, ledger.read(run))

    def read_person(person: str) -> tuple[list[MetricRow], Verdict]:
        verdict = assessor.assess(person, versions[person])
        rows = verified.of_version(verified.read_held_out(run, person, versions[person]), versions[person])
        # Rows of early releases name no adapter, so only the verdict knows whether they measure this version.
        own = [row for row in rows if row.adapter_sha256 or verdict.clip_uri]
        return [replace(row, video_uri=row.video_uri and run.path(row.video_uri)) for row in own], verdict

    found = dict(zip(versions, in_parallel(read_person, versions)))
    side = Side(
        name,
        [row for rows, _ in found.values() for row in rows],
        run,
        dict(versions),
        missing={person: "not measured" for person, (rows, _) in found.items() if not rows} | dict(failed or {}),
        ready={person for person, (_, verdict) in found.items() if verdict.state == State.READY},
        problems={person: verdict.problems[0].problem for person, (_, verdict) in found.items() if verdict.problems},
        hours=gpu_hours,
        photos=dict(zip(versions, in_parallel(lambda person: _photo_hashes(run, person, versions[person]), versions))),
    )
    with suppress(MagicIDError):  # For example, another release wrote the recipe.
        recipe = run.recipe()
        side = replace(side, uses_gpus=bool(recipe.resources.worker_gpus), setup=Setup.of(recipe.evaluation))
        quality = recipe.evaluation.judged_quality
        side = replace(side, quality=quality, base_motion=assessor.base_motion if quality == FAST else None)
    return side


def _photo_hashes(run: Run, person: str, version: str) -> set[str]:
    """Return the hashes of a version's photos, or nothing if a later training may have replaced those photos."""
    with suppress(MagicIDError):
        manifest = adapters.read_manifest(storage.join(folder_of(run.location, person), version))
        if manifest.get("training_revision", 1) == revisions.read(run, person).number:
            return set(filter(None, run.identity(person).originals))
    return set()


def read(given: Sequence[str]) -> list[Side]:
    """Read sides that are written as `LOCATION[@SELECTOR][=NAME]`; see docs/reference/comparison.md.

    Raises:
        AdapterError: No person of a run has the selected version.
        StorageError: A location has no results, or does not have exactly one selected method.
    """
    labelled = [split_name(text) for text in given]
    sides = []
    for (text, name), short_name in zip(labelled, _published.short_names([text for text, _ in labelled])):
        location, at, selector = text.rpartition("@")
        if not at or "/" in selector or storage.exists(text):
            location = text
            selector = ""
        if _published.is_run(location) and (people := adapters.list_identities(location)):
            sides.append(_of_run(Run(location), name or short_name, people, selector))
        else:
            sides.append(_of_rows(location, name or short_name, selector))
    return sides


def _of_run(run: Run, name: str, people: list[str], selector: str) -> Side:
    selected = dict(zip(people, in_parallel(lambda person: _select(run, person, selector), people)))
    versions = {person: version for person, version in selected.items() if version}
    if not versions:
        wanted = f"@{selector}" if selector else "a served version"
        raise AdapterError(
            f"no person in {storage.public_name(run.location)} has {wanted}",
            "after @, give an alias, `latest`, a pilot's variant, a training's number, or versions separated by commas",
        )
    missing = {
        person: "no such version" if person in selected and reason == _published.NOT_MEASURED else reason
        for person, reason in _published.missing_people(run, versions).items()
    }
    records = ledger.read(run)
    side = of_versions(run, name, versions, missing)
    failed = {person for person, record in records.items() if record.state == ledger.FAILED}
    side = replace(side, untried=side.missing.keys() - failed)
    hours = sum(record.device_seconds for record in records.values()) / 3600
    is_last = all(records[person].adapter == versions[person] for person in versions if person in records)
    if records and is_last and all(record.revision == 1 for record in records.values()):
        return replace(side, hours=hours)
    notes = [f"the run records only the total cost of all its trainings, {hours:,.2f} hours"] if hours else []
    if not selector and not is_last:
        notes.append("these are the served versions; add @latest to the run for the newest ones")
    return replace(side, notes=notes)


def _select(run: Run, person: str, selector: str) -> str | None:
    """Return the person's version that a selector names, or their served version for an empty selector."""
    manifests = {ref.version: manifest for ref, manifest in adapters.list_manifests(run.location, person)}
    releases = {version: adapters.release_of(manifest) for version, manifest in manifests.items()}
    named = adapters.select_version(releases, adapters.aliases(run.location, person), selector or None)
    if named or not selector:
        return named
    prefixes = tuple(part for part in selector.split(",") if len(part) >= _SHORTEST_VERSION)
    for version, manifest in reversed(manifests.items()):
        origin = manifest.get("variant") or str(manifest.get("training_revision", 1))
        if version.startswith(prefixes) or (origin == selector and releases[version] != adapters.PREVIEW):
            return version
    return None


def _of_rows(location: str, name: str, method: str) -> Side:
    rows = _published.read([location]).rows
    public_name = storage.public_name(location)
    methods = sorted({row.method for row in rows})
    method = method or (methods[0] if len(methods) == 1 else "hpo")
    if method not in methods:
        raise StorageError(f"{public_name} has the methods {', '.join(methods)}", "choose one, as in LOCATION@METHOD")
    rows = [row for row in rows if row.method == method]
    rows = results.last_steps(rows) if any(row.step for row in rows) else rows
    if not all(row.identity_id for row in rows):
        raise StorageError(f"the clips of {public_name} name no people", "evaluate them with --identities")
    if len(results.group_rows(rows, ["identity_id", "prompt", "seed"])) < len(rows):
        problem = f"{public_name} has several clips with the same person, prompt and seed"
        raise StorageError(problem, "give each clip its seed, and evaluate each setting into its own folder")
    return Side(name, rows, setup=_setup.read(location))
