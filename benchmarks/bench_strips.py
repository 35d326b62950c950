"""Measure the CPU time per rank for decoding in strips on two processes, against one process.

The VAE has the layers of Wan 2.1's at a third of their width, with random weights. The ranks communicate over gloo.
Run it from the repository root: `python -m benchmarks.bench_strips`.
"""

from __future__ import annotations

import os
import tempfile
import time
from pathlib import Path

import torch
from diffusers import AutoencoderKLWan

from magicid.models.backbones import load_backbone, strips
from magicid.models.backbones.token_parallel import TokenGroup
from tests.ranks import on_ranks
from tests.tiny_models import tiny_folder, tiny_recipe

REPEATS = 3


def measure(device: torch.device, model: Path) -> tuple[float, float, float]:
    """Return this rank's CPU seconds alone and with strips, and the largest difference in grey levels."""
    torch.manual_seed(0)
    backbone = load_backbone(tiny_recipe("wan-480p", model), parts=("vae",), device=device)
    backbone.pipeline.vae = AutoencoderKLWan(base_dim=32).requires_grad_(False)
    latents = torch.randn(1, 16, 2, 60, 13)  # Five frames of 480 x 104 pixels.
    alone_s = []
    split_s = []
    for _ in range(REPEATS):
        started = time.process_time()
        alone = backbone.pixels(latents)
        between = time.process_time()
        split = strips.decode(backbone, latents, TokenGroup.of())
        alone_s.append(between - started)
        split_s.append(time.process_time() - between)
    return min(alone_s), min(split_s), float((alone - split).abs().max())


def main() -> None:
    """Print one line per rank."""
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    with tempfile.TemporaryDirectory() as folder:
        results = on_ranks(measure, Path(folder), tiny_folder("wan-480p", Path(folder, "model")))
    for rank, (alone, split, difference) in enumerate(results):
        print(f"rank {rank}: {split:.2f} of {alone:.2f} s ({split / alone:.2f}), within {difference:.1g} grey levels")


if __name__ == "__main__":
    main()
