"""Estimates the fraction (share) of the base model's rewards that an adapter keeps, from clips of the same prompts.

The reward `motion` measures optical flow, and `semantics` rates how well a clip follows its prompt.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence

import numpy as np

from magicid.method.framing import framing_gain
from magicid.schema import ScoredClip

_MAX_RATIO = 10.0  # Limits a clip's ratio in both directions, so that one frozen or broken clip cannot decide the mean.
_STILL_FRACTION = 0.02  # Motion below this fraction of the base model's median moving clip is noise.
_LEAST_VARIANCE = 0.01  # Of log ratios. It keeps a few clips that agree by chance from getting all the weight.

_Match = tuple[ScoredClip, ScoredClip]  # a clip of the base model, and one of the adapter


def motion_share(base: Sequence[ScoredClip], clips: Sequence[ScoredClip], least: int) -> tuple[float, float] | None:
    """Return the share of the motion and its logarithm's standard error, or None with under `least` usable base clips.

    The motion of real clips differs a hundredfold, so the share is the geometric mean of the clips' ratios. Random
    gains and losses then cancel, and a lively clip hides no frozen one. A still clip counts alike on either side.
    """
    base, clips = ([clip for clip in side if not clip.has_cut] for side in (base, clips))
    matches = _matches(base, clips, "motion")
    motion = _rewards(matches, "motion") / [1, framing_gain(matches)]
    if not motion[:, 0].any():
        return None
    still = _STILL_FRACTION * np.median(motion[motion[:, 0] > 0, 0])
    before, own = np.maximum(motion, still).T
    logs = np.log(np.clip(own / before, 1 / _MAX_RATIO, _MAX_RATIO))
    weights = _precisions(logs, np.array([other.seed == clip.seed for other, clip in matches]))
    # Ratios with one base clip share its noise, so they form one observation.
    means = [np.average(logs[rows], weights=weights[rows]) for rows in _groups(matches) if motion[rows].max() > still]
    if len(means) < least:
        return None
    return math.exp(np.mean(means)), math.sqrt(np.var(means) / max(1, len(means) - 1))


def prompt_share(base: Sequence[ScoredClip], clips: Sequence[ScoredClip], least: int) -> float | None:
    """Return the ratio of the mean prompt rewards, or None with under `least` usable base clips."""
    matches = _matches(base, clips, "semantics")
    if len(_groups(matches)) < least:
        return None
    before, own = _rewards(matches, "semantics").mean(0)
    return float(own / before)


def has_reward(clip: ScoredClip, name: str) -> bool:
    """Return whether the clip's reward of this name is a finite number."""
    return (value := clip.reward(name)) is not None and math.isfinite(value)


def _matches(base: Sequence[ScoredClip], clips: Sequence[ScoredClip], reward: str) -> list[_Match]:
    """Give each clip a base clip of its prompt: that of the same seed if there is one, and otherwise each in turn."""
    base, clips = (
        sorted((clip for clip in side if has_reward(clip, reward)), key=lambda clip: clip.seed)
        for side in (base, clips)
    )
    matches = []
    for prompt in dict.fromkeys(clip.prompt for clip in base):
        by_seed = {clip.seed: clip for clip in base if clip.prompt == prompt}
        others = itertools.cycle(by_seed.values())
        matches += [(by_seed.get(clip.seed) or next(others), clip) for clip in clips if clip.prompt == prompt]
    return matches


def _rewards(matches: Sequence[_Match], name: str) -> np.ndarray:
    return np.array([[clip.reward(name) for clip in match] for match in matches], np.float64).reshape(-1, 2)


def _groups(matches: Sequence[_Match]) -> list[list[int]]:
    """Return the positions of each base clip's matches."""
    groups: dict[tuple[str, int], list[int]] = {}
    for position, (base, _) in enumerate(matches):
        groups.setdefault((base.prompt, base.seed), []).append(position)
    return list(groups.values())


def _precisions(logs: np.ndarray, same_seed: np.ndarray) -> np.ndarray:
    """Weight the ratios of equal seeds by how much less they vary, because the seed can decide the movement."""
    if min(same_seed.sum(), (~same_seed).sum()) < 2:
        return np.ones_like(logs)
    same, other = (logs[rows].var(ddof=1) + _LEAST_VARIANCE for rows in (same_seed, ~same_seed))
    return np.where(same_seed, max(1.0, other / same), 1.0)
