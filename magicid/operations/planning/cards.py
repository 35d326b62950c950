"""The GPU models that `magicid plan` knows, with their peak speed and usable memory."""

from __future__ import annotations

import re
from dataclasses import dataclass

from magicid.errors import MagicIDError
from magicid.utils.machine import gib_for_processes


@dataclass(frozen=True)
class Card:
    """One GPU model.

    Attributes:
        tflops: peak speed of dense bfloat16 matrix products, in 10^12 operations per second.
        gib: memory that processes can use, in GiB.
    """

    title: str
    tflops: float
    gib: float


# The speeds are from NVIDIA's data sheets (SXM boards of the H100, H200 and A100). Where a sheet gives only the peak
# with sparsity, the dense peak is half of it. The sizes are the MiB that nvidia-smi reports.
CARDS = {
    "h100": Card("H100", 989.4, gib_for_processes(81559)),
    "h200": Card("H200", 989.4, gib_for_processes(143771)),
    "a100": Card("A100", 312, gib_for_processes(81920)),
    "l40s": Card("L40S", 362, gib_for_processes(46068)),
    "a6000": Card("A6000", 154.8, gib_for_processes(49140)),
    "rtx4090": Card("RTX 4090", 165.2, gib_for_processes(24564)),
    "l4": Card("L4", 121, gib_for_processes(23034)),
    "a10g": Card("A10G", 70, gib_for_processes(23028)),
}


def get(name: str) -> Card:
    """Return the GPU model of that name, ignoring case. Raises MagicIDError for an unknown name."""
    if name.lower() not in CARDS:
        raise MagicIDError(f"the GPU {name!r} is unknown", f"give one of {', '.join(CARDS)}")
    return CARDS[name.lower()]


def called(device: str) -> Card | None:
    """Return the known GPU model that matches a device name such as "NVIDIA H100 80GB HBM3".

    Returns None for an unknown model. It also returns None for PCIe and NVL variants, because the listed speeds do not
    apply to them.
    """
    if any(board in device.upper() for board in ("PCIE", "NVL")):
        return None
    return next((card for card in CARDS.values() if re.search(rf"\b{card.title}\b", device)), None)
