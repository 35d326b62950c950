"""Prepares two scatter plots of motion against likeness for a person: the preference pairs, and the effect of HPO."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from magicid.report.scale import Scale
from magicid.schema import REWARD_NAMES, MetricRow, Pair, RewardRow

LEFT, RIGHT, TOP, BOTTOM = 40.0, 432.0, 20.0, 300.0  # The plot area of both charts, in pixels.
HEAD, GAP = 6.0, 5.0  # The arrowhead's length, and the gap between an arrow and a point's centre, in pixels.


@dataclass(frozen=True)
class Mark:
    """A clip's position in the plot. `front` is "upper", "lower", or "" if the clip is on neither or both fronts."""

    clip: RewardRow
    x: float
    y: float
    front: str


@dataclass(frozen=True)
class Arrow:
    """An arrow from a pair's loser to its winner. `path` is SVG path data, and `middle` is the label's position."""

    pair: Pair
    path: str
    middle: tuple[float, float]


@dataclass(frozen=True)
class Plot:
    """A scatter plot of clips by R_id and R_dy.

    Attributes:
        arrows: The arrow of each pair, by pair id.
        counts: The number of clips per kind and per front. The key `missing` counts clips that lack a reward.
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
        moves: The arrow's SVG path, the SFT row and the HPO row for each prompt and seed.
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
    """Plot the rated clips with their Pareto fronts and pairs. Return None if no clip has both R_id and R_dy."""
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
            loser, winner = marks[pair.loser_id], marks[pair.winner_id]
            middle = ((loser.x + winner.x) / 2, (loser.y + winner.y) / 2)
            arrows[pair.pair_id] = Arrow(pair, arrow((loser.x, loser.y), (winner.x, winner.y)), middle)
    counts = Counter(mark.clip.kind for mark in marks.values()) + Counter(mark.front for mark in marks.values())
    counts["missing"] = len(clips) - len(marks)
    return Plot(x, y, list(marks.values()), arrows, counts)


def outcome(rows: Sequence[MetricRow]) -> Outcome | None:
    """Plot how HPO changed the held-out clips. Return None if no prompt and seed was measured for both methods."""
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


def shown(pairs: Sequence[Pair], count: int) -> list[Pair]:
    """Choose up to `count` pairs to show as clips.

    Pairs are taken by rank, alternating between kinds of pair and loser. Pairs that repeat a clip come last.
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


def lessons(clips: Sequence[RewardRow], pairs: Sequence[Pair]) -> dict[str, int]:
    """Map each pair id to the index in `REWARD_NAMES` of the reward in which the winner leads by the most.

    Rewards have different units, so the leads are measured in standard deviations over the clips. Missing rewards are
    ignored, and a pair with no comparable reward is omitted.
    """
    columns = [[getattr(clip, name) for clip in clips] for name in REWARD_NAMES]
    spread = [float(np.std([value for value in column if value is not None] or [0.0])) or 1.0 for column in columns]
    largest_lead = {}
    for pair in pairs:
        rewards = zip(pair.winner_rewards, pair.loser_rewards, spread)
        leads = {
            k: (won - lost) / unit
            for k, (won, lost, unit) in enumerate(rewards)
            if won is not None and lost is not None
        }
        if leads:
            largest_lead[pair.pair_id] = max(leads, key=leads.__getitem__)
    return largest_lead


def arrow(start: tuple[float, float], end: tuple[float, float]) -> str:
    """Return SVG path data for an arrow between two points, or "" if their markers touch."""
    vector = complex(*end) - complex(*start)
    length = abs(vector) - 2 * GAP
    if length <= 0:
        return ""
    direction = vector / abs(vector)
    tail, tip = complex(*start) + GAP * direction, complex(*end) - GAP * direction
    left, right = (tip - min(HEAD, length) * direction * complex(1, side) for side in (0.5, -0.5))
    return "M{} L{} M{} L{} L{}".format(
        *(f"{point.real:.1f} {point.imag:.1f}" for point in (tail, tip, left, tip, right))
    )


def _front(clip: RewardRow) -> str:
    if clip.upper_front == clip.lower_front:
        return ""
    return "upper" if clip.upper_front else "lower"
