"""Keeps the classes with which earlier releases reported whether each person's adapter is ready for use.

They convert the results of `magicid.evaluation.verdict`, which new code uses directly.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property

from magicid import adapters
from magicid.errors import MagicIDError
from magicid.evaluation import verdict
from magicid.evaluation.verdict import State
from magicid.evaluation.verified import VerifiedShare
from magicid.people.privacy.permission import Refusals
from magicid.people.privacy.taken_down import allowed_copies
from magicid.runs.directory import Run
from magicid.runs.ledger import DONE, Record
from magicid.schema import Rejected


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
        records: Each person's training state (the ledger), which a restored run may lack.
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
        return self.assess(name) if record and record.state == DONE else _row(self._verdicts.without_files(name))

    def assess(self, name: str) -> Readiness:
        """Read a person's row. A file that cannot be read becomes the row's problem."""
        row = _row(self._verdicts.assess(name))
        with suppress(MagicIDError):
            for ref, manifest in adapters.list_manifests(self.run.location, name):
                if ref.version == row.version:
                    stage = "sft" if manifest.get("reference_sha256") == manifest["sha256"] else "hpo"
                    rewards = manifest.get("retention", {})
                    row = replace(row, motion=replace(row.motion, reward=rewards.get(f"{stage}_motion")))
                    row = replace(row, prompt=replace(row.prompt, reward=rewards.get(f"{stage}_prompt")))
            row = replace(row, photo_uri=next(iter(allowed_copies(self.run.location, self.run.identity(name))), None))
        return row

    @cached_property
    def _verdicts(self) -> verdict.Assessor:
        assessor = verdict.Assessor(self.run, self.records, self.permissions)
        assessor.settings = assessor.settings.model_copy(update={"verified": self.threshold, "identity": ""})
        assessor.rejected = {name: list(rows) for name, rows in self.rejected.items()}
        return assessor


def _row(found: verdict.Verdict) -> Readiness:
    problems = [Problem(each.state, each.problem, each.action) for each in found.problems]
    return Readiness(
        found.identity_id,
        problems,
        found.version,
        None,
        found.clip_uri,
        found.verified,
        Kept(found.motion),
        Kept(found.prompt),
    )
