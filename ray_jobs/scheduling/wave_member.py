"""The driver's state of one person in a wave, which is a group of people who are trained together.

A person gets supervised fine-tuning (SFT), and then rounds of Hybrid Preference Optimization (HPO). Each round saves
checkpoints and scores them on validation clips. The accepted checkpoint becomes the person's adapter. After a restart,
the driver rebuilds this state from the run directory.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from magicid.adapters.revisions import Revision
from magicid.adapters.versions import VERSION_LENGTH
from magicid.clips.wanted import AdapterFile
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.schema import Candidate, Clip, ClipSummary, Identity

PROMOTION_CLIPS = 6  # the fewest validation clips per adapter that may decide which version is served


class Checkpoint(NamedTuple):
    """An adapter that an HPO round saved, and the clips on which it is validated."""

    adapter: AdapterFile
    validation_clips: list[Clip]


@dataclass
class WaveMember:
    """One person who is being processed, with the clips and adapters produced for them so far.

    Attributes:
        recipe: the run's recipe with this person's overrides.
        revision: the plan of this training, which may be a further version of the identity.
        clips_by_stage: the successfully generated clips of each stage's latest pass.
        trained: the adapter that the latest training of each stage ("sft", "hpo") ended with.
        skips_hpo: whether the HPO stages have no work for this person. The recipe may have no HPO steps, the version
            may already be published, or a further round may have found no preference pairs.
        has_version: whether the version was published before this job started the person, so that only its evaluation
            remains.
        candidates: the checkpoints of the current round that are validated, by step.
        steps: the optimizer steps that `adapter` was trained for.
        reference: the adapter from which the last accepted round started; None before the first.
        scores: the validation scores of `adapter`, if it has any.
        sft_fallback: why `adapter` is still the SFT adapter after HPO; empty if it is not.
        loss_to_sft: text for a warning, which names the rewards in which the first round validated worse than SFT. It
            is empty if there are none. With enough validation clips, such a round causes `sft_fallback` instead.
        is_worse: whether continuing made the served adapter worse.
        comparison: the served version's and the new version's clips that decide which of them is served.
        variant: the name of the settings that a pilot (a job that compares settings) is trying; empty in other jobs.
        held_out_clips: the number of clips per adapter that the evaluation has asked for so far.
    """

    row: ManifestRow
    identity: Identity
    recipe: Recipe
    revision: Revision = field(default_factory=Revision)
    clips_by_stage: dict[str, list[ClipSummary]] = field(default_factory=dict)
    trained: dict[str, AdapterFile] = field(default_factory=dict)
    candidates: dict[int, Checkpoint] = field(default_factory=dict)
    reference: AdapterFile | None = None
    scores: Candidate | None = None
    sft_fallback: str = ""
    loss_to_sft: str = ""
    is_worse: bool = False
    comparison: tuple[list[Clip], list[Clip]] | None = None
    variant: str = ""
    held_out_clips: int = 0

    def __post_init__(self) -> None:
        self.skips_hpo = not self.recipe.hpo.steps
        self.has_version = False
        self.hpo_round = self.revision.first_round
        self.last_accepted_round = 0
        self.steps = self.revision.steps or self.recipe.sft.steps
        self._adapter = self.revision.continued_adapter(self.id)

    @property
    def id(self) -> str:
        """The identity's id."""
        return self.row.id

    @property
    def adapter(self) -> AdapterFile:
        """The best adapter so far, from which the next round starts. It exists once SFT has ended."""
        return self._adapter or self.trained["sft"]

    def validation_recipe(self, *, decides_promotion: bool) -> Recipe:
        """Return the recipe for validation clips, with enough of them if they decide which version is served."""
        count = max(self.recipe.hpo.validation_clips, PROMOTION_CLIPS if decides_promotion else 0)
        return self.recipe.with_overrides({"hpo.validation_clips": count})

    @property
    def rounds_started(self) -> int:
        """The number of HPO rounds of this revision, including the current one."""
        return self.hpo_round - self.revision.first_round + 1

    @property
    def is_first_round(self) -> bool:
        """Whether the current HPO round is the first of this revision."""
        return self.rounds_started == 1

    @property
    def round_label(self) -> str:
        """The text that names a further round in messages, such as " in round 2"; empty in round 1."""
        return f" in round {self.hpo_round}" if self.hpo_round > 1 else ""

    def resume_from_version(self, manifest: Mapping[str, Any]) -> None:
        """Restore the state in which the version with this adapter manifest was published."""
        sha256 = manifest["sha256"]
        self.revision = replace(self.revision, continues=sha256, published=sha256[:VERSION_LENGTH])
        self._adapter = self.revision.continued_adapter(self.id)
        # Earlier releases did not store the steps.
        self.steps = manifest.get("steps") or self.recipe.sft.steps + self.recipe.hpo.steps
        self.sft_fallback = manifest.get("sft_fallback", "")
        self.has_version = self.skips_hpo = True
        if manifest.get("reference_sha256") in ("", None, sha256):
            self.trained["sft"] = self.adapter
        else:
            self.reference = self.adapter  # Any reference marks the adapter as HPO's.

    def accept(self, checkpoint: AdapterFile, step: int, scores: Candidate | None = None) -> None:
        """Make the checkpoint that the current round saved at `step` the person's adapter."""
        self.reference = self.adapter
        self._adapter = checkpoint
        self.scores = scores
        self.steps += step
        self.last_accepted_round = self.hpo_round
