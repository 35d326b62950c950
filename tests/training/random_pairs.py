"""A source of preference pairs for single training steps."""

from __future__ import annotations

from typing import ClassVar

from magicid.training.pairs import PairTensors


class Pairs(dict[str, PairTensors]):
    """A source of pairs that is held in memory."""

    kinds: ClassVar = {"pair": "P_dy"}
    sha256 = ""
