"""The GPU models that `magicid plan` knows, with their peak speed and usable memory."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from magicid.errors import MagicIDError
from magicid.utils.machine import gib_for_processes

_USUAL_SHARE = 0.4  # typical of large training jobs


@dataclass(frozen=True)
class Card:
    """One GPU model.

    Attributes:
        tflops: peak speed of dense bfloat16 matrix products, in 10^12 operations per second.
        gib: memory that processes can use, in GiB.
        share: the fraction of `tflops` at which a transformer samples a clip.
        is_timed: whether published timings support `share`. Otherwise it is assumed from a similar GPU.
    """

    title: str
    tflops: float
    gib: float
    share: float = _USUAL_SHARE
    is_timed: bool = False

    @property
    def speed(self) -> float:
        """The FLOPs per second at which an uncompiled transformer samples a clip."""
        return self.share * self.tflops * 1e12


# The speeds are from NVIDIA's data sheets (of the SXM board, unless a title names another). Where a sheet gives only
# the peak with sparsity, the dense peak is half of it. The sizes are the MiB that nvidia-smi reports.
# GeForce GPUs and the A10G accumulate in float32 at half speed, and their tensor cores easily reach that lower peak.
# docs/generators/published_timings.py lists the timings behind the shares.
CARDS = {
    "h100": Card("H100", 989.4, gib_for_processes(81559), 0.4, is_timed=True),
    "h200": Card("H200", 989.4, gib_for_processes(143771), 0.4),
    "a100": Card("A100", 312, gib_for_processes(81920), 0.6, is_timed=True),
    "h100pcie": Card("H100 PCIe", 756.5, gib_for_processes(81559), 0.4),
    "h100nvl": Card("H100 NVL", 835.5, gib_for_processes(95830), 0.4),
    "a100pcie": Card("A100 PCIe", 312, gib_for_processes(81920), 0.6),
    "gh200": Card("GH200", 989.4, gib_for_processes(97871), 0.4),
    "b200": Card("B200", 2250, gib_for_processes(183359), 0.3),
    "b300": Card("B300", 2250, gib_for_processes(275040), 0.3),
    "gb200": Card("GB200", 2500, gib_for_processes(189471), 0.3),
    "l40s": Card("L40S", 362, gib_for_processes(46068), 0.35, is_timed=True),
    "a6000": Card("A6000", 154.8, gib_for_processes(49140), 0.4),
    "rtxpro6000": Card("RTX PRO 6000", 503.8, gib_for_processes(97887), 0.35),
    "rtx5090": Card("RTX 5090", 209.5, gib_for_processes(32607), 0.7),
    "rtx4090": Card("RTX 4090", 165.2, gib_for_processes(24564), 0.7, is_timed=True),
    "rtx3090": Card("RTX 3090", 71, gib_for_processes(24576), 0.7),
    "l4": Card("L4", 121, gib_for_processes(23034), 0.35),
    "a10g": Card("A10G", 70, gib_for_processes(23028), 0.7),
}
_SLOWER_VARIANTS = ("PCIE", "NVL", "LAPTOP", "MAX-Q")
_OTHER_SIZES_MIB = {"A100-SXM4-40GB": 40960, "A100-PCIE-40GB": 40960, "GH200 144G": 146831}


def get(name: str) -> Card:
    """Return the GPU model for a key of `CARDS` or a name that nvidia-smi prints, ignoring case.

    Raises:
        MagicIDError: the name is unknown.
    """
    if card := CARDS.get(re.sub(r"[\s_-]", "", name).lower()) or match_device_name(name):
        return card
    raise MagicIDError(
        f"the GPU {name!r} is unknown",
        f"give one of {', '.join(CARDS)}, or run `magicid rehearse` on it and leave out --gpu",
    )


def match_device_name(device: str) -> Card | None:
    """Return the known GPU model that matches a device name such as "NVIDIA H100 80GB HBM3".

    Returns None for an unknown model. That includes unlisted PCIe, NVL, laptop and Max-Q variants, which are slower.
    """
    name = device.upper()
    variants = [variant for variant in _SLOWER_VARIANTS if variant in name]

    def matches(card: Card) -> bool:
        words = card.title.upper().split()
        return set(variants) <= set(words) <= set(re.findall(r"\w+", name))

    if not (card := next(filter(matches, CARDS.values()), None)):
        return None
    for variant, mib in _OTHER_SIZES_MIB.items():
        if variant in name:
            return replace(card, gib=gib_for_processes(mib))
    return card
