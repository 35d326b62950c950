"""Maps raw rewards to a 1..10 scale for display. Selection uses raw rewards, because clamping would create ties."""

from __future__ import annotations

import math
from collections.abc import Sequence

from magicid.method.selection import Selection
from magicid.recipe import Rewards
from magicid.schema import REWARD_NAMES, RewardRow, ScoredClip, from_row, to_row

LOWEST = 1.0
HIGHEST = 10.0


def to_scale(raw: float | None, limits: tuple[float, float]) -> float | None:
    """Map a raw reward linearly to 1..10 and clamp it. `limits` are the raw values that map to 1 and to 10.

    The limits may be descending. None and NaN return None. Raises ValueError if the limits are equal or not finite.
    """
    low, high = limits
    if low == high or not (math.isfinite(low) and math.isfinite(high)):
        raise ValueError(f"no scale between {low} and {high}")
    if raw is None or math.isnan(raw):
        return None
    return min(HIGHEST, max(LOWEST, LOWEST + (HIGHEST - LOWEST) * (raw - low) / (high - low)))


def scaled_rewards(
    identity: float | None, motion: float | None, semantics: float | None, settings: Rewards
) -> dict[str, float | None]:
    """Return a clip's three rewards on the 1..10 scale, keyed by reward name. A missing reward is None.

    Args:
        identity: the mean cosine, -1..1, which is scaled by `settings.identity_range`.
        motion: the flow in pixels per frame, which is scaled by `settings.motion_range`.
        semantics: the expected rating, which is already in 1..10.
    """
    rating = None if semantics is None or math.isnan(semantics) else min(HIGHEST, max(LOWEST, semantics))
    return {
        "identity": to_scale(identity, settings.identity_range),
        "motion": to_scale(motion, settings.motion_range),
        "semantics": rating,
    }


def reward_rows(scored: Sequence[ScoredClip], selected: Selection, settings: Rewards) -> list[RewardRow]:
    """Return one table row per clip, with its raw and scaled rewards and whether it is on each Pareto front.

    Args:
        scored: one identity's clips, with `identity_reward` set by `selection.with_identity_reward`.
    """
    upper = set(selected.upper)
    lower = set(selected.lower)
    rows = []
    for clip in scored:
        raw = {name: clip.reward(name) for name in REWARD_NAMES}
        extra = {name: clip.reward(name) for name in selected.extra}
        shown = {f"{name}_scaled": value for name, value in scaled_rewards(**raw, settings=settings).items()}
        fronts = {"upper_front": clip.clip_id in upper, "lower_front": clip.clip_id in lower}
        rows.append(from_row(RewardRow, {**to_row(clip), **raw, **shown, **fronts, "extra": extra}))
    return rows
