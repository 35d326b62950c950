"""Decides whether a process's remaining work repays compiling the transformer's blocks."""

from __future__ import annotations

from magicid.operations.planning._stages import CLIPS, HPO, SFT
from magicid.operations.planning.sizes import Sizes

# The fraction of the uncompiled time that compilation saved for Wan 14B on an H200. SFT's comes from a prototype of the
# present step, so no plan uses it as a speed.
SAVED_SHARE = {SFT: 0.43, HPO: 0.2, CLIPS: 0.13}
# The seconds in which that GPU's host compiled one class of blocks with an empty cache.
_COMPILING_S = {SFT: 35.0, HPO: 50.0, CLIPS: 25.0}


def compiling_seconds(sizes: Sizes, category: str) -> float:
    """Return the seconds in which a process of a category (SFT, HPO or CLIPS) compiles with an empty cache."""
    return _COMPILING_S[category] * len(sizes.model.blocks)


def repays(sizes: Sizes, category: str, uncompiled_s: float) -> bool:
    """Return whether compiling shortens a process's work that takes this long uncompiled."""
    return SAVED_SHARE[category] * uncompiled_s > compiling_seconds(sizes, category)
