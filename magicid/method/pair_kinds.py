"""The kinds of preference pair, and how the log and the report count them.

In a static pair, a clip that repeats a photo beats a clip of the base model. Dynamic pairs come from the Pareto fronts
of the rewards. In a still-copy pair, a moving clip beats a copy that repeats its first frame.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from magicid.schema import STILL_CLIP, Pair

STATIC_PAIR = "P_id"
DYNAMIC_PAIR = "P_dy"
STILL_PAIR = "P_still"
REWARD_PAIR = "P_reward:"  # The name of the extra reward that ranked the pair follows.
_NAMES = {STATIC_PAIR: "static", DYNAMIC_PAIR: "Pareto", STILL_PAIR: "still-copy"}


def count_pairs(pairs: Iterable[Pair], extra: Iterable[str] = ()) -> Counter[str]:
    """Count pairs by kind, including zeros for the built-in kinds and the `extra` rewards.

    Most pairs with a still copy are stored as dynamic pairs, but all of them count as `STILL_PAIR`.
    """
    counts = Counter(dict.fromkeys([*_NAMES, *(REWARD_PAIR + name for name in extra)], 0))
    counts.update(STILL_PAIR if pair.loser_kind == STILL_CLIP else pair.kind for pair in pairs)
    return counts


def describe_pairs(counts: Mapping[str, int]) -> str:
    """Format the result of `count_pairs`, such as "0 static, 4 Pareto, 19 still-copy, 7 by exposure"."""
    return ", ".join(f"{count} {_NAMES.get(kind, kind.replace(REWARD_PAIR, 'by '))}" for kind, count in counts.items())
