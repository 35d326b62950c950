"""Pareto dominance between clips, given their rewards."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray


def dominates(a: NDArray[Any], b: NDArray[Any]) -> NDArray[np.bool_]:
    """Return whether `a` is strictly greater than `b` in every reward.

    The rewards are on the last axis, and the other axes are broadcast. A NaN reward gives False.
    """
    return np.asarray((np.asarray(a) > np.asarray(b)).all(axis=-1))


def dominance(rewards: NDArray[Any], may_beat: NDArray[np.bool_] | bool = True) -> NDArray[np.bool_]:
    """Return a matrix whose entry (i, j) is True if clip i beats clip j, by being better in every reward.

    Args:
        rewards: has shape (clips, rewards), with NaN for a missing reward. Such a clip neither beats nor is beaten.
        may_beat: False at (i, j) if clip i must not beat clip j. It is broadcast to (clips, clips).
    """
    if np.ndim(rewards) != 2 or (len(rewards) and not rewards.shape[1]):
        raise ValueError(f"rewards must have shape (N, R), not {np.shape(rewards)}")
    return dominates(rewards[:, None], rewards[None, :]) & may_beat


def upper_front(rewards: NDArray[Any], may_beat: NDArray[np.bool_] | bool = True) -> NDArray[np.bool_]:
    """Return a mask of the clips that have every reward and that no clip beats. See `dominance` for the arguments."""
    return ~dominance(rewards, may_beat).any(axis=0) & ~np.isnan(rewards).any(axis=1)


def lower_front(rewards: NDArray[Any], may_beat: NDArray[np.bool_] | bool = True) -> NDArray[np.bool_]:
    """Return a mask of the clips that have every reward and beat no clip. See `dominance` for the arguments."""
    return ~dominance(rewards, may_beat).any(axis=1) & ~np.isnan(rewards).any(axis=1)
