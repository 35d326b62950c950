"""Measures how much of the base model's motion and prompt reward an adapter keeps, and how strongly HPO corrects that.

A share is the adapter's reward as a fraction of the base model's. HPO, the preference training, restores lost motion
with motion guidance. That changes the target of the reference loss (`hpo.hold`), which otherwise keeps the adapter's
predictions close to those of its frozen starting point.

An adapter's clips are compared with the base model's clips of the same prompts (`shares.py`), which all people with
one class word share. The functions are pure, and this module does not import torch.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from magicid.errors import MagicIDError
from magicid.method.shares import has_reward, motion_share, prompt_share
from magicid.recipe import Hpo
from magicid.recipe.training import INTACT_MOTION
from magicid.schema import BASE_CLIP, TRAINED_CLIP, Candidate, Retention, ScoredClip

LOW_MOTION = 0.7  # A published adapter that keeps less gets a warning.
LOW_PROMPT = 0.8  # The same for the prompt reward. In the face world, a third of the clips then show a wrong place.
MIN_CLIPS = 4  # Fewer matched clips of the base model decide nothing.
# In standard errors. A loss below the first value gets no guidance, and one above the second gets its full weight.
_EVIDENCE_RANGE = (1.2, 1.8)


def measure(base: Sequence[ScoredClip], clips: Sequence[ScoredClip]) -> Retention:
    """Compare an adapter's clips with the base model's clips of the same prompts.

    A share is None if fewer than `MIN_CLIPS` of the base model's clips count.
    """
    motion, uncertainty = motion_share(base, clips, MIN_CLIPS) or (None, None)
    return Retention(motion, prompt_share(base, clips, MIN_CLIPS), uncertainty)


def at_start(round_clips: Sequence[ScoredClip]) -> Retention:
    """Measure the adapter from which a round starts, given the scored clips of `wanted.round_clips`."""
    return measure(*([clip for clip in round_clips if clip.kind == kind] for kind in (BASE_CLIP, TRAINED_CLIP)))


def with_retention(
    judged: Sequence[Candidate], round_clips: Sequence[ScoredClip], validation: Mapping[int, Sequence[ScoredClip]]
) -> list[Candidate]:
    """Return a round's candidates with their shares of the base model's rewards.

    A checkpoint has clips for only some of the base model's prompts. Its shares are therefore those of the starting
    adapter on all prompts, plus its change from that adapter on the clips that both have.

    Args:
        validation: The scored clips of each checkpoint, by HPO step.
    """
    start = at_start(round_clips)
    base = [clip for clip in round_clips if clip.kind == BASE_CLIP]
    own = {(clip.prompt, clip.seed): clip for clip in round_clips if clip.kind == TRAINED_CLIP}
    shares = {0: start}
    for step, clips in validation.items():
        pairs = [_comparable(own[key], clip) for clip in clips if (key := (clip.prompt, clip.seed)) in own]
        before, after = (measure(base, [pair[side] for pair in pairs]) for side in (0, 1))
        shares[step] = Retention(
            _changed(start.motion, before.motion, after.motion), _changed(start.prompt, before.prompt, after.prompt)
        )
    return [replace(row, motion_kept=shares[row.step].motion, prompt_kept=shares[row.step].prompt) for row in judged]


def guidance_weight(start: Retention, hpo: Hpo) -> float:
    """Return the weight of a round's motion guidance.

    It is 0 if the motion is intact or could not be measured, and shrinks to 0 if noise can explain the loss.
    """
    if start.motion is None or not hpo.hold:  # The guidance acts through the reference loss.
        return 0.0
    if hpo.fully_guided_motion == "never":
        # The root rises quickly, because a mild loss already removes small actions, and then reacts little to noise.
        weight = 2 * hpo.motion_guidance * math.sqrt(_lost_share(start))
    else:
        weight = float(np.interp(start.motion, [hpo.fully_guided_motion, INTACT_MOTION], [hpo.motion_guidance, 0.0]))
    return weight * _confidence(start)


def sparing_exponent(start: Retention, hpo: Hpo) -> float:
    """Return how fully `hpo.spare_fast_clips` applies, from 0 to 1.

    A frozen adapter's fastest clips far exceed its median clip although they have lost motion too, so they are spared
    less the more motion is clearly lost.
    """
    return 1 - _lost_share(start) * _confidence(start) if hpo.fully_guided_motion == "never" else 1.0


def describe(start: Retention, hpo: Hpo) -> str:
    """Format the motion that a round's starting adapter keeps, and the correction that follows from it."""
    if start.motion is None:
        return (
            f"not corrected, because fewer than {MIN_CLIPS} clips could be compared with a moving clip of the base "
            "model; raise repository.base_clips and repository.trained_clips in a new run"
        )
    text = (
        f"{start.motion:.0%} of the base model's remains, so the guidance weight is {guidance_weight(start, hpo):.2f}"
    )
    if _is_uncertain(start):
        text += "; it is reduced, because the clips vary too much to confirm that motion was lost"
    return text


def for_manifest(sft: Retention, checkpoint: Candidate | None) -> dict[str, float]:
    """Return a manifest's `retention`. `checkpoint` is None unless a validated HPO checkpoint is published."""
    shares = {"sft_motion": sft.motion, "sft_prompt": sft.prompt}
    if checkpoint:
        shares |= {"hpo_motion": checkpoint.motion_kept, "hpo_prompt": checkpoint.prompt_kept}
    return {name: share for name, share in shares.items() if share is not None}


def lost_motion(published: Candidate | None, hpo: Hpo, start: Retention | None = None) -> MagicIDError | None:
    """Return a warning if the published adapter keeps less than `LOW_MOTION` of the base model's motion.

    Args:
        start: The shares from which the adapter's round started, which decide whether more guidance would help.
    """
    if published is None or published.motion_kept is None or published.motion_kept >= LOW_MOTION:
        return None
    if start and start.motion is not None and start.motion >= INTACT_MOTION:
        remedy = "HPO lost the motion, so use the person's overrides to lower hpo.learning_rate or hpo.steps"
    else:
        remedy = "review the captions, or use the person's overrides to lower sft.steps"
        if start and _is_uncertain(start):
            remedy += " (full guidance needs a surer measurement: raise repository.trained_clips in a new run)"
        else:
            remedy += f" or to raise hpo.motion_guidance (now {hpo.motion_guidance:g})"
            remedy += "" if hpo.hold else " and hpo.hold (now 0)"
    return MagicIDError(
        f"published, but the adapter keeps only {published.motion_kept:.0%} of the base model's motion reward",
        f"compare its clips in report.html; {remedy}, and run `magicid retrain`",
    )


def lost_prompt(published: Candidate | None) -> MagicIDError | None:
    """Return a warning if the published adapter keeps less than `LOW_PROMPT` of the base model's prompt reward."""
    if published is None or published.prompt_kept is None or published.prompt_kept >= LOW_PROMPT:
        return None
    return MagicIDError(
        f"published, but the adapter keeps only {published.prompt_kept:.0%} of the base model's prompt reward",
        "look for the photos' background in its clips in report.html; review the captions and masks, add photos "
        "from other places or lower sft.steps in the person's overrides, and run `magicid retrain`",
    )


def _lost_share(start: Retention) -> float:
    """Return the lost share of the intact motion, from 0 to 1. It is 0 if the motion was not measured."""
    return 0.0 if start.motion is None else max(0.0, 1 - start.motion / INTACT_MOTION)


def _confidence(start: Retention) -> float:
    """Return how clearly the lost motion exceeds its noise, from 0 to 1.

    It is 1 for a round stored without an uncertainty, because its checkpoints resume only with the same weight.
    """
    if not (start.motion and start.motion_uncertainty):
        return 1.0
    return float(np.interp(-math.log(start.motion) / start.motion_uncertainty, _EVIDENCE_RANGE, (0, 1)))


def _is_uncertain(start: Retention) -> bool:
    return start.motion is not None and start.motion < INTACT_MOTION and _confidence(start) < 1


def _comparable(before: ScoredClip, after: ScoredClip) -> tuple[ScoredClip, ScoredClip]:
    """Return the starting adapter's and a checkpoint's clip of one request, so that a reward counts in both or neither.

    With a cut in either clip, the motion counts as unchanged, so that cuts can neither raise a share nor hide it.
    """
    if before.has_cut or after.has_cut:
        uncut = after if before.has_cut else before
        before, after = (replace(uncut, semantics_reward=clip.semantics_reward) for clip in (before, after))
    if not (has_reward(before, "motion") and has_reward(after, "motion")):
        before, after = (replace(clip, motion_reward=None) for clip in (before, after))
    if not (has_reward(before, "semantics") and has_reward(after, "semantics")):
        before, after = (replace(clip, semantics_reward=None) for clip in (before, after))
    return before, after


def _changed(share: float | None, before: float | None, after: float | None) -> float | None:
    return None if share is None or before is None or after is None else max(0.0, share + after - before)
