"""Prepares a person's two scatter plots of motion against face similarity.

One shows the clips from which the preference pairs were chosen. The other shows how HPO changed the evaluation clips.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from magicid.evaluation.report.scale import Scale
from magicid.method.pair_kinds import REWARD_PAIR
from magicid.rewards.built_in import BUILT_IN
from magicid.schema import REWARD_NAMES, MetricRow, Pair, RewardRow

LEFT, RIGHT, TOP, BOTTOM = 40.0, 432.0, 20.0, 300.0  # The plot area of both charts, in pixels.
HEAD, GAP = 6.0, 5.0  # The arrowhead's length, and the gap between an arrow and a point's centre, in pixels.


@dataclass(frozen=True)
class Mark:
    """A clip's position in the scatter plot, in pixels, and the Pareto front that the clip belongs to.

    `front` is "upper" if no other clip beats this one in every reward, and "lower" if this clip beats no other in every
    reward. It is "" if both or neither of these hold.
    """

    clip: RewardRow
    x: float
    y: float
    front: str


@dataclass(frozen=True)
class Arrow:
    """An arrow from the losing clip of a preference pair to the winning clip.

    `path` is SVG path data, and `middle` is the position of the arrow's label.
    """

    pair: Pair
    path: str
    middle: tuple[float, float]


@dataclass(frozen=True)
class Plot:
    """A scatter plot of clips by identity reward (x) and motion reward (y).

    Attributes:
        arrows: Maps each preference pair's id to the arrow from its loser to its winner.
        counts: The number of clips of each kind and on each Pareto front. The key `missing` counts the clips that are
            not plotted because they lack a reward.
    """

    x: Scale
    y: Scale
    marks: list[Mark]
    arrows: dict[str, Arrow]
    counts: Counter[str]


@dataclass(frozen=True)
class Outcome:
    """A scatter plot of held-out clips by face similarity and motion, with arrows from SFT to HPO.

    Attributes:
        moves: One (SVG path of the arrow, SFT metrics, HPO metrics) tuple for each prompt and seed.
        mean: The position of the SFT mean, the position of the HPO mean, and the arrow between them.
        likelier: The number of clips whose face similarity is higher after HPO.
        livelier: The number of clips that move more after HPO.
    """

    x: Scale
    y: Scale
    moves: list[tuple[str, MetricRow, MetricRow]]
    mean: tuple[tuple[float, float], tuple[float, float], str]
    likelier: int
    livelier: int


def plot(clips: Sequence[RewardRow], pairs: Sequence[Pair]) -> Plot | None:
    """Plot the clips by identity and motion reward, marking the Pareto fronts and the preference pairs.

    The result is None if no clip has both rewards.
    """
    rewards = [(clip, clip.identity, clip.motion) for clip in clips]
    rated = [(c, a, b) for c, a, b in rewards if a is not None and b is not None and math.isfinite(a + b)]
    if not rated:
        return None
    x = Scale.over([likeness for _, likeness, _ in rated], LEFT, RIGHT)
    y = Scale.over([motion for _, _, motion in rated], BOTTOM, TOP)
    marks = {c.clip_id: Mark(c, x(likeness), y(motion), _front(c)) for c, likeness, motion in rated}
    arrows = {}
    for pair in pairs:
        if pair.winner_id in marks and pair.loser_id in marks:
            loser = marks[pair.loser_id]
            winner = marks[pair.winner_id]
            middle = ((loser.x + winner.x) / 2, (loser.y + winner.y) / 2)
            arrows[pair.pair_id] = Arrow(pair, arrow((loser.x, loser.y), (winner.x, winner.y)), middle)
    counts = Counter(mark.clip.kind for mark in marks.values()) + Counter(mark.front for mark in marks.values())
    counts["missing"] = len(clips) - len(marks)
    return Plot(x, y, list(marks.values()), arrows, counts)


def outcome(rows: Sequence[MetricRow]) -> Outcome | None:
    """Plot how face similarity and motion changed from SFT to HPO on the held-out prompts.

    The result is None if no combination of prompt and seed was measured for both methods.
    """
    measured = [row for row in rows if row.face_sim is not None and row.dynamic_magnitude is not None]
    sft, hpo = ({(row.prompt, row.seed): row for row in measured if row.method == name} for name in ("sft", "hpo"))
    paired = [(sft[key], hpo[key]) for key in hpo if key in sft]
    if not paired:
        return None
    # The shape is (clips, 2 methods, 2 metrics).
    values = np.array([[[row.face_sim, row.dynamic_magnitude] for row in pair] for pair in paired], dtype=np.float64)
    x = Scale.over(values[..., 0].ravel().tolist(), LEFT, RIGHT)
    y = Scale.over([0.0, *values[..., 1].ravel().tolist()], BOTTOM, TOP)
    *segments, (first, last) = (
        [(x(likeness), y(motion)) for likeness, motion in pair] for pair in [*values.tolist(), values.mean(0).tolist()]
    )
    likelier, livelier = (values[:, 1] > values[:, 0]).sum(axis=0).tolist()
    moves = [(arrow(*segment), before, after) for segment, (before, after) in zip(segments, paired)]
    return Outcome(x, y, moves, (first, last, arrow(first, last)), likelier, livelier)


def choose_example_pairs(pairs: Sequence[Pair], count: int) -> list[Pair]:
    """Choose up to `count` varied preference pairs whose clips the report shows.

    The pairs are grouped by the kind of pair and the kind of losing clip. The groups take turns, and each contributes
    its best-ranked remaining pair. A pair comes last if it shares a clip with a better-ranked pair.
    """
    clips: set[str] = set()
    turns: Counter[tuple[bool, str, str]] = Counter()
    order: list[tuple[bool, int, int, Pair]] = []
    for pair in sorted(pairs, key=lambda pair: pair.rank):
        kind = (not clips.isdisjoint((pair.winner_id, pair.loser_id)), pair.kind, pair.loser_kind)
        order.append((kind[0], turns[kind], len(order), pair))
        turns[kind] += 1
        clips |= {pair.winner_id, pair.loser_id}
    return [pair for *_, pair in sorted(order, key=lambda entry: entry[:3])[:count]]


def extra_names(clips: Sequence[RewardRow]) -> list[str]:
    """Return the names of the extra rewards. They come from the rows, because their packages may be absent."""
    return list(clips[0].extra) if clips else []


def labels(clips: Sequence[RewardRow]) -> list[str]:
    """Return the displayed name of each of a pair's rewards."""
    return [*(reward.label for reward in BUILT_IN), *extra_names(clips)]


def lessons(clips: Sequence[RewardRow], pairs: Sequence[Pair]) -> dict[str, int]:
    """Find the reward in which each pair's winner leads its loser by the most.

    The result maps each pair id to an index into `labels`. Rewards have different units, so each lead is divided by
    that reward's standard deviation over `clips`. Missing rewards are ignored, and a pair is omitted if its two clips
    have no reward in common. A reward pair gets the reward that ranked it.
    """
    columns = [[getattr(clip, name) for clip in clips] for name in REWARD_NAMES]
    columns += [[clip.extra.get(name) for clip in clips] for name in extra_names(clips)]
    spread = [float(np.std([value for value in column if value is not None] or [0.0])) or 1.0 for column in columns]
    own_reward = {REWARD_PAIR + name: k for k, name in enumerate(extra_names(clips), len(REWARD_NAMES))}
    largest_lead = {}
    for pair in pairs:
        rewards = zip(pair.winner_rewards, pair.loser_rewards, spread)
        leads = {
            k: (won - lost) / unit
            for k, (won, lost, unit) in enumerate(rewards)
            if won is not None and lost is not None
        }
        if leads:
            largest_lead[pair.pair_id] = own_reward.get(pair.kind, max(leads, key=leads.__getitem__))
    return largest_lead


def arrow(start: tuple[float, float], end: tuple[float, float]) -> str:
    """Return SVG path data for an arrow between two plotted points, or "" if they are too close to fit an arrow."""
    vector = complex(*end) - complex(*start)
    length = abs(vector) - 2 * GAP
    if length <= 0:
        return ""
    direction = vector / abs(vector)
    tail = complex(*start) + GAP * direction
    tip = complex(*end) - GAP * direction
    left, right = (tip - min(HEAD, length) * direction * complex(1, side) for side in (0.5, -0.5))
    return "M{} L{} M{} L{} L{}".format(
        *(f"{point.real:.1f} {point.imag:.1f}" for point in (tail, tip, left, tip, right))
    )


def _front(clip: RewardRow) -> str:
    if clip.upper_front == clip.lower_front:
        return ""
    return "upper" if clip.upper_front else "lower"
