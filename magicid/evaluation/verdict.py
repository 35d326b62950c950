"""Decides whether a published version of a person's adapter is ready for use. The result is called its verdict.

A version is ready if its held-out clips pass `_criteria`, its training ended without warnings, and the person's consent
is in force. Unless a specific version is requested, it must also be the served one, and any later training must have
finished successfully. The report, the job's summary, the status and the API all show this verdict.

The verdict only informs: it stops no job and no request.
A reviewer's decision outranks it, as `Verdict.outcome` shows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, repeat
from typing import Any

from magicid import adapters
from magicid.adapters import _decisions, _standing, refusals, revisions
from magicid.errors import MagicIDError
from magicid.evaluation import _criteria, _modes, verified
from magicid.evaluation._problems import PROBLEM_STATES, Hint, Problem, State, state_of
from magicid.evaluation.colour_check import PartColours
from magicid.evaluation.verified import VerifiedShare
from magicid.people.enrolment_queue import is_enrolled
from magicid.people.privacy import permission
from magicid.people.video_stills._one_video import ONE_VIDEO, has_one_video
from magicid.recipe import FAST, Evaluation, Quality
from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri
from magicid.runs.ledger import Record
from magicid.schema import Rejected

__all__ = ["GO_ON", "PROBLEM_STATES", "Assessor", "Hint", "Problem", "State", "Verdict"]

GO_ON = "run the same command again to resume"


@dataclass(frozen=True)
class Verdict:
    """Whether a version is ready, and its measurements on the held-out clips.

    Attributes:
        version: It is empty if the training has published none.
        motion, prompt: The shares of the base model's motion and prompt score that the version keeps.
        clip_uri: The first held-out clip, not the best, relative to the run.
        hints: Reasons to look at the clips, which do not change the state.
        traits, trait_colours: The shares of clips with all traits right, and with the right colours. Only the face
            world measures them, and they do not change the state.
        prompt_reward: The share of the base model's prompt reward. Training used that reward, so it is no metric.
        standing: Which of the person's versions is in use. It is None if their adapters were not read.
        quality: The mode of the held-out clips, or None if the version has none.
    """

    identity_id: str
    problems: list[Problem]
    version: str = ""
    verified: VerifiedShare | None = None
    colours: list[PartColours] = field(default_factory=list)
    motion: float | None = None
    prompt: float | None = None
    clip_uri: str | None = None
    hints: list[Hint] = field(default_factory=list)
    traits: float | None = None
    trait_colours: float | None = None
    prompt_reward: float | None = None
    standing: _standing.StoredStanding | None = field(default=None, compare=False, repr=False)
    quality: Quality | None = None

    @property
    def state(self) -> State:
        """The state of the worst problem, or READY if there is none."""
        return state_of(self.problems)

    @property
    def decision(self) -> _decisions.State | None:
        """The reviewers' decision about the version, or None if the person has no decision and needs none."""
        if self.version and self.standing and _standing.is_reviewed(self.standing.decisions):
            return self.standing.decisions.state_of(self.version)
        return None

    @property
    def outcome(self) -> str:
        """The word for readers: "rejected", "approved", "awaiting approval", or else the label of `state`."""
        if any(problem.state in (State.FAILED, State.UNFINISHED) for problem in self.problems):
            return self.state.label  # The decision may be about the version that this training replaces.
        if self.decision == _decisions.REJECTED:
            return _decisions.REJECTED
        is_withheld = any(problem.code in ("no_consent", "not_served") for problem in self.problems)
        if self.decision == _decisions.APPROVED and not is_withheld:
            return _decisions.APPROVED
        if self.state == State.READY and self.standing and not self.standing.is_usable(self.version):
            return "awaiting approval"
        return self.state.label

    @property
    def mode_label(self) -> str:
        """The text that follows `outcome` for readers, such as " (fast mode)". It is empty for standard clips."""
        return _modes.label(self.quality)

    @property
    def is_ready(self) -> bool:
        """Whether the version is ready for use, once the reviewers' decision is taken into account."""
        return self.outcome in (State.READY.label, _decisions.APPROVED)

    @property
    def rank(self) -> tuple[State, float, str]:
        """The key that sorts the worst person first.

        It compares the state, and then the lower of the verified share and `traits`. A rejected version leads the
        flagged ones, and an approved version counts as ready.
        """
        if self.outcome == _decisions.REJECTED:
            return State.FLAGGED, -2.0, self.identity_id
        share = self.verified.share if self.verified else -1.0
        if self.traits is not None:
            share = min(share, self.traits)
        return State.READY if self.is_ready else self.state, share, self.identity_id


class Assessor:
    """Gives the verdicts of one run.

    Args:
        records: Each person's training state (the ledger), which a restored run may lack.
        permissions: Everyone's consent. With None, it is read for each person.

    Attributes:
        settings: The run's evaluation settings. If its recipe is unreadable, they have no threshold.
        rejected: The rows of `rejected.parquet`, by name.
        base_motion: The comparison of the base model's two modes, or None if the run needs none.
    """

    def __init__(self, run: Run, records: Mapping[str, Record], permissions: permission.Refusals | None = None) -> None:
        self.run = run
        self.records = records
        self._permissions = permissions
        self.settings = Evaluation.model_validate({})
        self.base_motion: _modes.BaseMotion | None = None
        with suppress(MagicIDError):  # For example, another release wrote the recipe.
            recipe = run.recipe()
            self.settings = recipe.evaluation
            self.base_motion = _modes.read_base_motion(run, recipe)
        self.rejected: dict[str, list[Rejected]] = {}
        self._rejected_error: MagicIDError | None = None
        try:
            for row in run.read("rejected.parquet", Rejected) if run.has("rejected.parquet") else ():
                self.rejected.setdefault(row.name, []).append(row)
        except MagicIDError as error:
            self._rejected_error = error

    def assess(self, name: str, version: str = "") -> Verdict:
        """Return the verdict on a person's version. A file that cannot be read becomes the verdict's problem.

        Without `version`, it is about the version that the person's last training published, which is ready only while
        it is served and no further training is unfinished or has failed.
        """
        standing = None
        try:
            standing = _standing.read(self.run.location, name)
            verdict = self._assess(standing, version)
        except MagicIDError as error:
            training = [] if version else self._training_problems(name, has_adapter=True)
            verdict = Verdict(name, [*training, Problem("unreadable", error.problem, error.action)], version)
        return replace(verdict, standing=standing)

    def without_files(self, name: str) -> Verdict:
        """Return the verdict on a person with neither checked photos nor an adapter. `name` may be an invalid id."""
        return Verdict(name, self._training_problems(name, has_adapter=False))

    def _assess(self, standing: _standing.StoredStanding, requested: str) -> Verdict:
        name = standing.identity_id
        run = self.run
        record = self.records.get(name)
        revision = revisions.read(self.run, name)
        manifests = standing.manifests
        trained = [version for version in manifests if adapters.release_of(manifests[version]) != adapters.PILOT]
        last = revision.published or (record.adapter if record else next(reversed(trained), "")) or ""
        version = requested or last
        if version not in manifests:
            return self.without_files(name)
        manifest = manifests[version]
        is_last = version == last
        rows = verified.read_held_out(run, name, version)
        # Rows of early releases name no adapter. They cannot be about an imported one, which has no recipe.
        owns_unnamed = is_last and manifest.get("recipe_sha256")
        own = [row for row in verified.of_version(rows, version) if row.adapter_sha256 or owns_unnamed]
        method = own[0].method if own else ""
        sft_rows = [row for row in rows if row.method == "sft"] if method == "hpo" else []
        found = _criteria.measure(self.settings, own, [row for row in rows if row.method == "base"], sft_rows)

        # Until the evaluation has added its metrics to the manifest, the version has only some of its clips.
        awaits_training = is_last and not (requested and manifest.get("metrics"))
        problems = self._training_problems(name, has_adapter=True) if awaits_training else []
        problems = problems or found.problems
        if manifest.get("warnings"):
            problems += _warning_problems(manifest["warnings"], manifest.get("warning_codes", ()))
        elif is_last:
            problems += _warning_problems(self._last_warnings(name, version, revision), revision.warning_codes)
        problems += self._consent_problems(name, manifest)
        if not requested:
            problems += _serving_problems(standing, version, revision)
        quality = self.settings.judged_quality if own else None
        hints = found.hints + (self._reference_hints(name) if is_last else [])
        if quality == FAST and found.motion and self.base_motion:
            hints = self.base_motion.hints(found.motion.share) + hints
        return Verdict(
            name,
            sorted(problems, key=lambda problem: problem.state),
            version,
            verified=found.likeness,
            colours=found.colours,
            motion=found.motion.share if found.motion else None,
            prompt=found.prompt.share if found.prompt else None,
            hints=hints,
            traits=found.traits,
            trait_colours=found.trait_colours,
            prompt_reward=(manifest.get("retention") or {}).get(f"{method}_prompt"),
            clip_uri=next((clip.video_uri for clip in own if clip.video_uri), None),
            quality=quality,
        )

    def _training_problems(self, name: str, *, has_adapter: bool) -> list[Problem]:
        """Return why the person's training has not ended with an adapter, or nothing if it has."""
        record = self.records.get(name)
        if record is None and (skipped := self._rejections(name, "identity")):
            return [Problem("training_failed", *rejection) for rejection in skipped]
        if record is None or record.state == ledger.DONE:
            return [] if has_adapter else [Problem("unfinished", "the run has no adapter of this training", GO_ON)]
        retry = f"POST /v1/identities/{name}/train" if is_enrolled(name) else f"magicid retry RUN {name}"
        if record.state == ledger.FAILED:
            problem = record.problem or "the training failed"
            return [Problem("training_failed", problem, record.action or f"use `{retry}`")]
        if record.state == ledger.CANCELLED:
            return [Problem("unfinished", "the training was cancelled", f"resume it with `{retry}`")]
        progress = f"has reached the stage `{record.stage}`" if record.stage else "has not started"
        action = f"wait for the job; if `magicid status RUN` shows no running driver, {GO_ON}"
        return [Problem("unfinished", f"the training {progress}", action)]

    def _reference_hints(self, name: str) -> list[Hint]:
        """Return the hints about the last training's photos. The run does not keep those of earlier trainings."""
        record = self.records.get(name)
        if record and record.state != ledger.DONE:  # A further training may have replaced the photos.
            return []
        with suppress(MagicIDError):  # A hint must not make a verdict unreadable.
            if self.run.has(identity_uri(name)) and has_one_video(self.run.identity(name)):
                problem = f"{ONE_VIDEO}, which flatters the likeness, because clips that copy that video score best"
                return [Hint("one_video", problem, "compare the clips with photos of the person from other days")]
        return []

    def _last_warnings(self, name: str, version: str, revision: revisions.Revision) -> list[list[str]]:
        """Return the job's warnings about the last version, which manifests of earlier releases lack."""
        if revision.warnings is not None:
            return revision.warnings
        if self._rejected_error:
            raise self._rejected_error
        held_back = revisions.held_back(name, version).problem
        return [[problem, action] for problem, action in self._rejections(name, "adapter") if problem != held_back]

    def _consent_problems(self, name: str, manifest: Mapping[str, Any]) -> list[Problem]:
        permissions = self._permissions or permission.read(self.run.location, only=[name])
        if (reason := permissions.denial_reason(name, str(manifest.get("consent") or ""))) is None:
            return []
        error = refusals.errors(self.run.location, {name: reason})[name]
        return [Problem("no_consent", error.problem, error.action)]

    def _rejections(self, name: str, kind: str) -> list[list[str]]:
        return [[row.problem, row.action] for row in self.rejected.get(name, ()) if row.kind == kind]


def _serving_problems(standing: _standing.StoredStanding, version: str, revision: revisions.Revision) -> list[Problem]:
    """Return a problem if the last trained version is not served, unless only its own decision prevents that."""
    served = standing.ref_of(standing.in_use)
    if version in (standing.promoted, standing.in_use):
        return []
    held_back = revisions.held_back(standing.identity_id, version)
    problem = f"the last trained version is {version}, but {served.version if served else 'none'} is served"
    if served and not revision.promoted:
        problem = held_back.problem
    if standing.is_rejected(version):
        action = standing.action() or "keep the served version, because a reviewer has rejected this one"
    elif standing.is_usable(version):
        action = held_back.action
    else:
        action = f"{held_back.action}, and approve it"
    return [Problem("not_served", problem, action)]


def _warning_problems(warnings: Sequence[list[str]], codes: Sequence[str]) -> list[Problem]:
    """Convert the job's stored warnings to problems. Releases up to 0.6.0 stored no codes."""
    return [
        Problem("training_warning", problem, action, cause=code)
        for (problem, action), code in zip(warnings, chain(codes, repeat("")))
    ]
