"""Decides whether `token_parallel` can split a transformer. Importing this loads neither torch nor diffusers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def split_problem(transformer: str, config: Mapping[str, Any], gpus: int) -> str:
    """Return why a model of the diffusers class `transformer` cannot be split over `gpus` GPUs, or "" if it can."""
    if gpus == 1:
        return ""
    if transformer != "WanTransformer3DModel":
        return f"a {transformer} cannot be split over {gpus} GPUs: only the Wan models can"
    heads = config["num_attention_heads"]
    counts = [count for count in range(1, heads + 1) if heads % count == 0]
    if gpus in counts:
        return ""
    return f"{heads} attention heads cannot be divided among {gpus} GPUs, only among {', '.join(map(str, counts))}"
