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


def upper_front(rewards: NDArray[Any]) -> NDArray[np.bool_]:
    """Return a mask of the clips that no other clip beats in every reward (the upper Pareto front).

    `rewards` has shape (clips, rewards), with NaN for a missing reward. A clip with a missing reward is never on the
    front and beats no other clip.
    """
    return ~dominance(rewards).any(axis=0) & ~np.isnan(rewards).any(axis=1)


def lower_front(rewards: NDArray[Any]) -> NDArray[np.bool_]:
    """Return a mask of the clips that beat no other clip in every reward (the lower Pareto front).

    `rewards` has shape (clips, rewards), with NaN for a missing reward. A clip with a missing reward is never on the
    front, and no other clip beats it.
    """
    return ~dominance(rewards).any(axis=1) & ~np.isnan(rewards).any(axis=1)


def dominance(rewards: NDArray[Any]) -> NDArray[np.bool_]:
    """Return a matrix whose entry (i, j) is True if clip i is better than clip j in every reward.

    `rewards` has shape (clips, rewards).
    """
    if np.ndim(rewards) != 2 or (len(rewards) and not rewards.shape[1]):
        raise ValueError(f"rewards must have shape (N, R), not {np.shape(rewards)}")
    beats = np.ones((len(rewards), len(rewards)), bool)
    for column in rewards.T:  # one reward at a time needs no (N, N, R) array
        beats &= column[:, None] > column[None, :]
    return beats
