"""Measures how much of the base model's motion and prompt reward an adapter keeps, and how strongly HPO corrects that.

An adapter's clips are matched with the base model's clips of the same prompt and seed, which all people with one class
word share. The functions are pure, and this module does not import torch.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from magicid.errors import MagicIDError
from magicid.recipe import Hpo
from magicid.schema import BASE_CLIP, TRAINED_CLIP, Candidate, Retention, ScoredClip

INTACT_MOTION = 0.9  # From this share on, the motion counts as intact: another face alone changes a clip's motion.
FULLY_GUIDED_MOTION = 0.5  # Below this share, the weight rises no further, because that would cost much likeness.
LOW_MOTION = 0.7  # A published adapter that keeps less gets a warning.
MIN_CLIPS = 4  # Fewer matched clips decide nothing.
_MAX_RATIO = 10.0  # Limits a clip's ratio in both directions, so that one frozen or broken clip cannot decide the mean.
_STILL_FRACTION = 0.02  # Motion below this fraction of the base model's median clip is noise.


def measure(base: Sequence[ScoredClip], clips: Sequence[ScoredClip]) -> Retention:
    """Compare an adapter's clips with the base model's clips of the same prompts and seeds.

    The motion of real clips differs a hundredfold, so its share is the geometric mean of the clips' ratios. Random
    gains and losses then cancel, and a lively clip hides no frozen one. Clips with a cut, and clips in which the base
    model stands still, are left out. The prompt reward's share is the ratio of the two means. A share is None if fewer
    than `MIN_CLIPS` clips count.
    """
    by_request = {(clip.prompt, clip.seed): clip for clip in base}
    matched = [(other, clip) for clip in clips if (other := by_request.get((clip.prompt, clip.seed)))]
    motion = _finite([(a.motion_reward, b.motion_reward) for a, b in matched if not (a.has_cut or b.has_cut)])
    still = _STILL_FRACTION * np.median(motion[:, 0]) if len(motion) else 0.0
    ratios = np.clip([own / before for before, own in motion if before > still], 1 / _MAX_RATIO, _MAX_RATIO)
    prompt = _finite([(a.semantics_reward, b.semantics_reward) for a, b in matched])
    return Retention(
        motion=math.exp(np.log(ratios).mean()) if len(ratios) >= MIN_CLIPS else None,
        prompt=float(prompt[:, 1].mean() / prompt[:, 0].mean()) if len(prompt) >= MIN_CLIPS else None,
    )


def at_start(round_clips: Sequence[ScoredClip]) -> Retention:
    """Measure the adapter from which a round starts, given the scored clips of `wanted.round_clips`."""
    return measure(*([clip for clip in round_clips if clip.kind == kind] for kind in (BASE_CLIP, TRAINED_CLIP)))


def with_retention(
    judged: Sequence[Candidate], round_clips: Sequence[ScoredClip], validation: Mapping[int, Sequence[ScoredClip]]
) -> list[Candidate]:
    """Return a round's candidates with their shares of the base model's rewards.

    A checkpoint has clips for only some of the base model's prompts. Its shares are therefore those of the starting
    adapter on all prompts, plus its change from that adapter on its own prompts.

    Args:
        validation: The scored clips of each checkpoint, by HPO step.
    """
    start = at_start(round_clips)
    base = [clip for clip in round_clips if clip.kind == BASE_CLIP]
    shares = {0: start}
    for step, clips in validation.items():
        seeds = {clip.seed for clip in clips if clip.error is None}
        before, after = at_start([clip for clip in round_clips if clip.seed in seeds]), measure(base, clips)
        shares[step] = Retention(
            _changed(start.motion, before.motion, after.motion), _changed(start.prompt, before.prompt, after.prompt)
        )
    return [replace(row, motion_kept=shares[row.step].motion, prompt_kept=shares[row.step].prompt) for row in judged]


def guidance_weight(start: Retention, hpo: Hpo) -> float:
    """Return the weight of a round's motion guidance. It is 0 if the motion is intact or could not be measured."""
    if start.motion is None or not hpo.hold:  # The guidance acts through the hold loss.
        return 0.0
    return float(np.interp(start.motion, [FULLY_GUIDED_MOTION, INTACT_MOTION], [hpo.motion_guidance, 0.0]))


def describe(start: Retention, hpo: Hpo) -> str:
    """Format the motion that a round's starting adapter keeps, and the correction that follows from it."""
    if start.motion is None:
        return (
            f"not corrected, because fewer than {MIN_CLIPS} clips could be compared with a moving clip of the base "
            "model; raise repository.base_clips and repository.trained_clips in a new run"
        )
    return (
        f"{start.motion:.0%} of the base model's remains, so the guidance weight is {guidance_weight(start, hpo):.2f}"
    )


def for_manifest(sft: Retention, checkpoint: Candidate | None) -> dict[str, float]:
    """Return a manifest's `retention`. `checkpoint` is None unless a validated HPO checkpoint is published."""
    shares = {"sft_motion": sft.motion, "sft_prompt": sft.prompt}
    if checkpoint:
        shares |= {"hpo_motion": checkpoint.motion_kept, "hpo_prompt": checkpoint.prompt_kept}
    return {name: share for name, share in shares.items() if share is not None}


def lost_motion(published: Candidate | None, hpo: Hpo) -> MagicIDError | None:
    """Return a warning if the published adapter keeps less than `LOW_MOTION` of the base model's motion."""
    if published is None or published.motion_kept is None or published.motion_kept >= LOW_MOTION:
        return None
    return MagicIDError(
        f"published, but the adapter keeps only {published.motion_kept:.0%} of the base model's motion reward",
        "compare its clips in report.html; caption the photos, or use the person's overrides to lower sft.steps or to "
        f"raise hpo.motion_guidance (now {hpo.motion_guidance:g}), and run `magicid retrain`",
    )


def _finite(pairs: Sequence[tuple[float | None, float | None]]) -> np.ndarray:
    """Return the pairs (N, 2) in which both rewards are finite numbers."""
    values = np.array(pairs, dtype=np.float64).reshape(-1, 2)
    return np.asarray(values[np.isfinite(values).all(axis=1)])


def _changed(share: float | None, before: float | None, after: float | None) -> float | None:
    return None if share is None or before is None or after is None else max(0.0, share + after - before)
