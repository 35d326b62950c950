"""A source of preference pairs for single training steps."""

from __future__ import annotations

from magicid.training.pairs import PairTensors


class Pairs(dict[str, PairTensors]):
    """A source of pairs that is held in memory."""

    kinds, sha256 = {"pair": "P_dy"}, ""
