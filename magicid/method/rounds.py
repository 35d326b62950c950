"""The decisions of one HPO round: what it trains on, which checkpoint it keeps, and whether another round follows.

HPO (Hybrid Preference Optimization) is a variant of Diffusion-DPO, which follows the fine-tuning on photos (SFT).

A round generates clips with the person's current adapter, selects preference pairs from them, trains the adapter with a
frozen copy of itself as the reference, and validates its checkpoints. The training job (`ray_jobs/method.py`) and the
laboratory schedule this work differently, but both take every decision from these functions and list their clips with
`magicid.clips.wanted`. The functions are pure, and this module does not import torch.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from magicid.method import candidates, retention
from magicid.method.selection import Selection, select_pairs, with_faces, with_identity_reward, with_stills
from magicid.recipe import FAST, Hpo, Recipe
from magicid.rewards import registry
from magicid.rewards.person import with_person_rewards
from magicid.schema import TRAINED_CLIP, Candidate, FaceClip, Identity, Retention, ScoredClip


@dataclass(frozen=True)
class TrainingData:
    """The data on which one round trains.

    Attributes:
        clips: The round's clips and their still copies, with the person's identity reward.
        selection: The preference pairs, and the reasons for everything that was dropped.
        faces: The adapter's clips that show a face, for the losses on single clips.
        retention: The shares of the base model's rewards that the round's starting adapter keeps.
    """

    clips: list[ScoredClip]
    selection: Selection
    faces: list[FaceClip]
    retention: Retention = field(default_factory=Retention)


@dataclass(frozen=True)
class Choice:
    """The result of validating a round's checkpoints.

    Attributes:
        best: The best checkpoint, or the SFT adapter (step 0) if no checkpoint of the first round holds up to it.
        is_worse: Whether it validates worse than the adapter from which the round started.
        candidates: That adapter (step 0) and the checkpoints, with the best one marked as chosen.
    """

    best: Candidate
    is_worse: bool
    candidates: list[Candidate]

    @property
    def sft_fallback(self) -> str:
        """The reason why the SFT adapter was chosen, or an empty string if a checkpoint was."""
        if self.best.step:
            return ""
        if len(self.candidates) == 1:
            return "too many of HPO's validation clips failed, although the SFT adapter's clips did not"
        closest = candidates.best(self.best, self.candidates[1:])
        return f"HPO made the adapter worse: at step {closest.step}, {candidates.describe_loss(closest, self.best)}"


@dataclass(frozen=True)
class Accepted:
    """A checkpoint that becomes the person's adapter, and the reference of the next round if there is one.

    Attributes:
        step: The step of the round after which the checkpoint was saved.
        scores: Its validation scores, or None if it could not be validated.
        is_held_back: Whether it is published without being served, because it made the served adapter worse.
        needs_another_round: Whether the person gets a further round.
    """

    step: int
    scores: Candidate | None = None
    is_held_back: bool = False
    needs_another_round: bool = False


def training_data(recipe: Recipe, identity: Identity, clips: Sequence[ScoredClip]) -> TrainingData:
    """Select a round's preference pairs and its clips for the face-identity loss.

    Args:
        recipe: The recipe with the person's overrides.
        clips: The person's photo clips and the clips of `wanted.round_clips`, with their raw rewards.
    """
    rewards = registry.extra(recipe)
    scored = with_person_rewards(rewards, with_identity_reward(with_stills(clips), identity.references), clips)
    shorter_side = min(recipe.sampling.height, recipe.sampling.width)
    noise = {reward.name: reward.min_difference for reward in rewards}
    selection = select_pairs(
        identity.identity_id,
        scored,
        recipe.selection,
        shorter_side=shorter_side,
        extra=list(noise),
        min_differences=noise,
    )
    start = replace(retention.at_start(scored), is_fast=recipe.repository.quality == FAST)
    return TrainingData(scored, selection, with_faces(scored), start)


def checkpoint_steps(steps: int, every: int) -> range:
    """Return the intermediate checkpoint steps: the multiples of `every` below `steps`, or none if `every` is 0."""
    return range(every, steps, every) if every else range(0)


def may_fall_back(recipe: Recipe) -> bool:
    """Return whether the recipe generates enough validation clips for the SFT adapter to be a candidate."""
    return min(recipe.hpo.validation_clips, recipe.repository.trained_clips) >= candidates.FALLBACK_CLIPS


def judge(
    round_clips: Sequence[ScoredClip],
    validation: Mapping[int, Sequence[ScoredClip]],
    tolerances: Mapping[str, float] | None = None,
) -> list[Candidate]:
    """Score a round's starting adapter (step 0) and its checkpoints, against each other and against the base model.

    Args:
        round_clips: The clips of `wanted.round_clips`, with the person's identity reward.
        validation: The clips of each checkpoint by HPO step, also with that reward.
        tolerances: The result of `registry.tolerances`.
    """
    judged = candidates.judge_round([clip for clip in round_clips if clip.kind == TRAINED_CLIP], validation, tolerances)
    return retention.with_retention(judged, round_clips, validation)


def choose(
    judged: Sequence[Candidate],
    first_round: Sequence[Candidate],
    *,
    starts_from_sft: bool = False,
    against_base: bool = False,
) -> Choice | None:
    """Choose a round's best candidate, or return None if there is none.

    Checkpoints that are not worse than the adapter from which the round started come first. A candidate that
    is already marked as chosen stays chosen, because it may have been published.

    Args:
        judged: The round's result of `judge`.
        first_round: The candidates of the person's first round, or an empty list during that round. Its step 0 is the
            SFT adapter, against which the limits also hold, so that small losses cannot add up over the rounds.
        starts_from_sft: Whether the SFT adapter is a candidate too. It is in the first round after SFT, if
            `may_fall_back` allows it.
        against_base: Whether `candidates.closest_to_base` narrows the choice.
    """
    if not (judged if starts_from_sft else judged[1:]):
        return None
    current = judged[0]
    sft = first_round[0] if first_round else current
    best = next((candidate for candidate in judged if candidate.chosen), None)
    if best is None:
        checkpoints = [row for row in judged[1:] if not (starts_from_sft and candidates.loses_to_sft(row, sft))]
        not_worse = [row for row in checkpoints if not candidates.is_worse(row, current, sft)]
        if against_base:
            not_worse = candidates.closest_to_base(not_worse)
        best = replace(candidates.best(sft, not_worse or checkpoints, current) if checkpoints else sft, chosen=True)
    marked = [best if candidate.step == best.step else candidate for candidate in judged]
    return Choice(best, candidates.is_worse(best, current, sft), marked)


def accept(choice: Choice | None, hpo: Hpo, number: int, *, continues_served: bool = False) -> Accepted | None:
    """Return the checkpoint that a round contributes, or None if the round is discarded, which ends the training.

    The first round counts unless the SFT adapter was chosen; without validation, its last step does. A further round
    counts only if it was validated and did not make the adapter worse.

    Args:
        choice: The result of `choose`. It is None if validation is off or no clips could be compared.
        number: The round's number within this training, from 1.
        continues_served: Whether the training started from a version that is being served.
    """
    if choice is None:
        return Accepted(hpo.steps) if number == 1 else None
    if choice.sft_fallback or (number > 1 and choice.is_worse):
        return None
    is_held_back = choice.is_worse and continues_served
    wants_more = candidates.needs_another_round(choice.best, number, hpo.rounds, hpo.target_likeness)
    return Accepted(choice.best.step, choice.best, is_held_back, wants_more and not is_held_back)
