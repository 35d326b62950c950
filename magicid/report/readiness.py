"""Decides whether a person's adapter is ready to go live, from the job's state, warnings and evaluation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum

from magicid import adapters
from magicid.adapters import refusals
from magicid.errors import MagicIDError
from magicid.evaluation import retention, verified
from magicid.evaluation.verified import VerifiedShare
from magicid.operations import revisions
from magicid.operations.status import GO_ON
from magicid.people.enrolment_queue import is_enrolled
from magicid.people.permission import Refusals
from magicid.people.taken_down import allowed_copies
from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri
from magicid.runs.ledger import Record
from magicid.schema import Rejected


class State(IntEnum):
    """A person's outcome. The worst comes first."""

    FAILED = 0
    FLAGGED = 1
    NOT_MEASURED = 2
    UNFINISHED = 3
    READY = 4

    @property
    def label(self) -> str:
        """The name that the report shows."""
        return self.name.lower().replace("_", " ")


@dataclass(frozen=True)
class Problem:
    """One reason why a person is not ready, and the next step."""

    state: State
    problem: str
    action: str


@dataclass(frozen=True)
class Kept:
    """An adapter's share of a value of the base model, on the held-out clips and by the training's reward."""

    held_out: float | None = None
    reward: float | None = None


@dataclass(frozen=True)
class Readiness:
    """One row of the report's opening table. It describes the version that the person's training published last.

    `photo_uri` and `clip_uri` are relative to the run. The clip is the version's first held-out clip, not its best.
    """

    identity_id: str
    problems: list[Problem]
    version: str = ""
    photo_uri: str | None = None
    clip_uri: str | None = None
    verified: VerifiedShare | None = None
    motion: Kept = field(default_factory=Kept)
    prompt: Kept = field(default_factory=Kept)

    @property
    def state(self) -> State:
        """The state of the worst problem, or READY if there is none."""
        return min((problem.state for problem in self.problems), default=State.READY)

    @property
    def rank(self) -> tuple[State, float, str]:
        """The key that sorts the worst person first."""
        return self.state, self.verified.share if self.verified else -1.0, self.identity_id


@dataclass(frozen=True)
class Assessor:
    """Assesses the people of one run.

    Attributes:
        records: The ledger, which a restored run may lack.
        rejected: The rows of `rejected.parquet`, by name.
        threshold: The face similarity from which a clip is verified, if it is known.
    """

    run: Run
    records: Mapping[str, Record]
    rejected: Mapping[str, Sequence[Rejected]]
    permissions: Refusals
    threshold: float | None

    def without_files(self, name: str) -> Readiness:
        """Return the row of a person whose photos have not passed the check. `name` may be an invalid id."""
        record = self.records.get(name)
        if record and record.state == ledger.DONE:
            return self.assess(name)
        return Readiness(name, self._training_problems(name, has_adapter=False))

    def assess(self, name: str) -> Readiness:
        """Read a person's row. A file that cannot be read becomes the row's problem."""
        try:
            return self._assess(name)
        except MagicIDError as error:
            unreadable = Problem(State.NOT_MEASURED, error.problem, error.action)
            return Readiness(name, [*self._training_problems(name, has_adapter=True), unreadable])

    def _assess(self, name: str) -> Readiness:
        run, record, revision = self.run, self.records.get(name), revisions.read(self.run, name)
        manifests = {ref.version: manifest for ref, manifest in adapters.list_manifests(run.location, name)}
        version = revision.published or (record.adapter if record else next(reversed(manifests), "")) or ""
        photos = allowed_copies(run.location, run.identity(name)) if run.has(identity_uri(name)) else []
        problems = self._training_problems(name, has_adapter=version in manifests)
        row = Readiness(name, problems, photo_uri=next(iter(photos), None))
        if version not in manifests:
            return row

        rows = verified.read_held_out(run, name, version)
        own = verified.of_version(rows, version)
        share = verified.count(own, self.threshold)
        warnings = self._warnings(name, version, revision, str(manifests[version].get("consent") or ""))
        flags = [Problem(State.FLAGGED, warning.problem, warning.action) for warning in warnings]
        rewards = manifests[version].get("retention", {})
        is_sft = manifests[version].get("reference_sha256") == manifests[version]["sha256"]

        def kept(metric: str, reward: str) -> Kept:
            held_out = retention.held_out_share(rows, own[0].method, metric) if own else None
            return Kept(held_out, rewards.get(f"{'sft' if is_sft else 'hpo'}_{reward}"))

        return replace(
            row,
            problems=[*problems, *flags] if problems else [*flags, *self._evaluation_problems(share, bool(own))],
            version=version,
            clip_uri=next((clip.video_uri for clip in own if clip.video_uri), None),
            verified=share,
            motion=kept("dynamic_magnitude", "motion"),
            prompt=kept("prompt_score", "prompt"),
        )

    def _training_problems(self, name: str, *, has_adapter: bool) -> list[Problem]:
        """Return why the person's training has not ended with an adapter, or nothing if it has."""
        record = self.records.get(name)
        if record is None and (skipped := self._rejections(name, "identity")):
            return [Problem(State.FAILED, error.problem, error.action) for error in skipped]
        if record is None or record.state == ledger.DONE:
            return [] if has_adapter else [Problem(State.UNFINISHED, "the run has no adapter of this training", GO_ON)]
        retry = f"POST /v1/identities/{name}/train" if is_enrolled(name) else f"magicid retry RUN {name}"
        if record.state == ledger.FAILED:
            return [Problem(State.FAILED, record.problem or "the training failed", record.action or f"use `{retry}`")]
        if record.state == ledger.CANCELLED:
            return [Problem(State.UNFINISHED, "the training was cancelled", f"resume it with `{retry}`")]
        progress = f"has reached the stage `{record.stage}`" if record.stage else "has not started"
        action = f"wait for the job; if `magicid status RUN` shows no running driver, {GO_ON}"
        return [Problem(State.UNFINISHED, f"the training {progress}", action)]

    def _warnings(self, name: str, version: str, revision: revisions.Revision, consent: str) -> list[MagicIDError]:
        """Return the job's warnings about a version, and why the endpoint would not serve it."""
        held_back = revisions.held_back(name, version)
        if revision.warnings is None:
            warnings = [error for error in self._rejections(name, "adapter") if error.problem != held_back.problem]
        else:
            warnings = [MagicIDError(*warning) for warning in revision.warnings]
        if (reason := self.permissions.denial_reason(name, consent)) is not None:
            warnings.append(refusals.errors(self.run.location, {name: reason})[name])
        served = adapters.served(self.run.location, name)
        if served is None or served.version != version:
            problem = f"this row describes version {version}, but {served.version if served else 'none'} is served"
            warnings.append(MagicIDError(problem, held_back.action) if revision.promoted else held_back)
        return warnings

    def _evaluation_problems(self, share: VerifiedShare | None, has_clips: bool) -> list[Problem]:
        """Return why the held-out clips do not confirm a finished adapter, or nothing if they do."""
        look = "judge a few videos from `magicid generate` yourself"
        if not has_clips:
            action = f"{look}; a job measures them if it has evaluation.clips and evaluation.identity"
            return [Problem(State.NOT_MEASURED, "this version has no held-out clips", action)]
        if self.threshold is None:
            action = "judge the clips yourself, or set evaluation.verified in the run's recipe.toml"
            return [Problem(State.NOT_MEASURED, "the threshold of evaluation.identity is unknown", action)]
        if share is None or share.failed > share.clips:
            problem = f"{'most' if share else 'all'} held-out clips failed"
            return [Problem(State.NOT_MEASURED, problem, f"see the clips' errors in the job's log, and {look}")]
        if share.is_low:
            problem = f"fewer than {verified.LOW_VERIFIED_RATE:.0%} of the clips are verified as the person"
            return [Problem(State.FLAGGED, problem, "add sharper, more varied photos, and run `magicid retrain`")]
        return []

    def _rejections(self, name: str, kind: str) -> list[MagicIDError]:
        return [MagicIDError(row.problem, row.action) for row in self.rejected.get(name, ()) if row.kind == kind]
