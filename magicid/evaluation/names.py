"""Display names of methods and metrics, and the order in which tables and figures list them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True)
class Measure:
    """Display settings of a metric: its name, the number of decimals to show, and its unit if it has one."""

    name: str
    digits: int
    unit: str = ""

    @property
    def with_unit(self) -> str:
        """The name followed by the unit in parentheses, for axis labels."""
        return f"{self.name} ({self.unit})" if self.unit else self.name


METHODS = {
    "base": "base model",
    "dreambooth": "DreamBooth-LoRA, single frames",
    "magicme": "MagicMe",
    "sft": "SFT only",
    "sft_fast": "SFT, fast",
    "sft_moving": "SFT with moving photos",
    "sft_captions": "SFT with captions",
    "sft_moving_captions": "SFT with captions and moving photos",
    "p_id": "SFT + P_id",
    "p_dy": "SFT + P_dy",
    "p_id_dy": "SFT + P_id and P_dy",
    "rewards_id": "identity reward only",
    "rewards_id_dy": "identity and motion rewards",
    "paper": "HPO as in the paper",
    "hpo": "HPO",
    "hpo_fast": "HPO, fast",
    "hpo_steered": "HPO with steering",
    "moving_photos": "HPO with moving photos instead of captions",
    "no_copies": "HPO without still copies",
    "p_still": "HPO with P_still pairs",
    "true_clips": "SFT on ground-truth clips",
    "renderer": "ground truth (renderer)",
}
MOTIONS = ("dynamic_magnitude", "head_motion")  # Optical flow, which jitter also raises, and head motion.
MEASURES = {
    "face_sim": Measure("face similarity", 3),
    "face_sim_missing0": Measure("face similarity (no face = 0)", 3),
    "face_sim_first_third": Measure("face similarity, first third", 3),
    "face_sim_last_third": Measure("face similarity, last third", 3),
    "face_detect_rate": Measure("face detection rate", 3),
    "face_consistency": Measure("face consistency", 3),
    "traits": Measure("all traits right", 2),
    "dynamic_degree": Measure("dynamic degree", 2),
    "dynamic_degree_vbench": Measure("dynamic degree (VBench package)", 2),
    "dynamic_magnitude": Measure("motion", 2, "px per frame at 256 px"),
    "head_motion": Measure("head motion", 2, "half head heights per second"),
    "temporal_flickering": Measure("temporal flickering", 4),
    "warp_error": Measure("warp error", 2, "grey levels"),
    "temporal_consistency": Measure("temporal consistency", 4),
    "clip_t": Measure("CLIP-T", 2),
    "clip_i": Measure("CLIP-I", 2),
    "siglip_t": Measure("SigLIP-T", 2),
    "siglip_i": Measure("SigLIP-I", 2),
    "action": Measure("action accuracy", 2),
    "place": Measure("place accuracy", 2),
    "prompt_score": Measure("prompt score", 2),
}
"""The columns of `magicid.schema.MetricRow` that can be averaged, in table order."""


def display_names(measures: Iterable[str]) -> list[str]:
    """Return the display names of metric columns."""
    return [MEASURES[measure].name for measure in measures]


def method_name(method: str) -> str:
    """Return a method's display name. An unknown method, such as an external tool, is shown under its own name."""
    return METHODS.get(method, method)


def order(method: str) -> tuple[int, str]:
    """Return the key that sorts methods in tables. External methods come last."""
    names = list(METHODS)
    return names.index(method) if method in names else len(names), method
