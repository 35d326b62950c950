"""Ranks the clips of each prompt by one extra reward, and explains why a reward ranks almost nothing.

An extra reward is a clip score that a recipe adds in `rewards.extra`. The ranking yields (winner, loser) pairs for
preference training, in addition to those from the Pareto fronts of the built-in rewards.

With two clips per prompt, each further Pareto axis halves the pairs. An extra reward therefore gets its own pairs, in
which it alone picks the winner. Base-model clips stay out, because they differ mostly in showing another person.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from magicid.schema import Rejected, ScoredClip

REWARD_WARNING = "reward"  # The `kind` of the warnings among a selection's dropped rows.
FEW_PAIRS = 3  # A reward with fewer pairs gets a warning.
# These three limits are estimates.
LIKENESS_MARGIN = 0.1  # Twice the margin of validation, because the clips of a pair have different seeds.
_TIE_FRACTION = 0.3  # Of the upper quartile of the differences between two clips of a prompt.
_ROUNDING = 1e-6  # The relative error of a score that was computed in float32.

_MORE_CLIPS = "raise repository.trained_clips, so that each prompt has more clips"
_TIE = "the scores tie", "return a continuous score that differs between clips of one prompt"
_CANNOT_WIN = "the better clip has a cut or loses the person", "use prompts that keep the face visible"
_LESS_ALIKE = "the better clip is clearly worse in likeness", f"check the reward's sign, or {_MORE_CLIPS}"


@dataclass(frozen=True)
class Ranking:
    """The comparisons of a person's clips by one reward.

    Attributes:
        pairs: The (winner, loser) tuples, by descending difference in the reward.
        obstacles: The number of other comparisons by (cause, next action).
    """

    name: str
    pairs: list[tuple[ScoredClip, ScoredClip]]
    obstacles: Counter[tuple[str, str]]

    def warning(self, used: int, *, is_axis: bool) -> Rejected | None:
        """Return a warning with the main cause if the reward decides only `used` pairs, and these are too few.

        Args:
            is_axis: Whether the reward is only an axis of the Pareto fronts, without its own pairs.
        """
        if used >= FEW_PAIRS:
            return None
        if len(self.pairs) >= FEW_PAIRS:
            cause = "a winner must be better in every other reward too" if is_axis else "the recipe allows no more"
            action = "set selection.reward_pairs=20 in a new run"
        elif self.obstacles:
            (cause, action), count = self.obstacles.most_common(1)[0]
            cause = f"in {count} of {len(self.pairs) + self.obstacles.total()} comparisons, {cause}"
        else:
            cause = "too few clips share a prompt"
            action = _MORE_CLIPS
        problem = f"the reward {self.name} ranks {used} pair{'s' * (used != 1)} and teaches almost nothing: {cause}"
        return Rejected(REWARD_WARNING, self.name, problem, action)


def rank(name: str, clips: Sequence[ScoredClip], may_win: Collection[str], min_difference: float) -> Ranking:
    """Compare every two clips that share a prompt by the reward `name`.

    Args:
        clips: The clips of the person's adapter, with their identity reward.
        may_win: The ids of the clips that may win a pair.
        min_difference: The reward's `Reward.min_difference`.
    """
    scores = {clip.clip_id: score for clip in clips if (score := clip.reward(name)) is not None}
    obstacles: Counter[tuple[str, str]] = Counter()
    compared = []
    for both in combinations(clips, 2):
        if both[0].prompt != both[1].prompt:
            continue
        if errors := [clip.reward_error(name) or "not computed" for clip in both if clip.clip_id not in scores]:
            obstacles[f"a clip has no score ({errors[0]})", "correct the reward, and start a new run"] += 1
        else:
            loser, winner = sorted(both, key=lambda clip: scores[clip.clip_id])
            compared.append((scores[winner.clip_id] - scores[loser.clip_id], winner, loser))
    noise = max(min_difference, _TIE_FRACTION * float(np.quantile([gap for gap, _, _ in compared] or [0.0], 0.75)))
    pairs = []
    for _, winner, loser in sorted(compared, key=lambda entry: -entry[0]):
        if math.isclose(scores[winner.clip_id], scores[loser.clip_id], rel_tol=_ROUNDING, abs_tol=noise):
            obstacles[_TIE] += 1
        elif winner.clip_id not in may_win or winner.identity_reward is None:
            obstacles[_CANNOT_WIN] += 1
        elif winner.identity_reward < (loser.identity_reward or 0.0) - LIKENESS_MARGIN:
            obstacles[_LESS_ALIKE] += 1
        else:
            pairs.append((winner, loser))
    return Ranking(name, pairs, obstacles)
