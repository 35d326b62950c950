"""Measures whether batching clips of different people is faster than running each clip separately.

    python benchmarks/bench_mixed_batch.py [--recipe wan-480p] [--batches 2 4] [--rounds 3]

It times one forward pass of a transformer with random weights. Each clip uses a different adapter, as in the server. On
a GPU, it runs the full transformer at the recipe's clip size. On a CPU, it runs one block of each kind on a tiny clip,
which only checks that the script works and says nothing about GPU speed. Batch sizes alternate, and the results are
medians.
"""

from __future__ import annotations

import argparse
import statistics
import time
from dataclasses import replace

import torch

from magicid import recipe, video_models
from magicid.models.backbones.base import stack_text
from magicid.models.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.sizes import sizes
from magicid.utils.devices import device_name

SMALL = {"backbone.dtype": "float32", "sampling.frames": 9, "sampling.height": 64, "sampling.width": 64}


def new_backbone(name: str, device: torch.device) -> RandomBackbone:
    """Build the recipe's transformer with random weights. On a CPU, keep only one block of each kind."""
    on_cpu = device.type == "cpu"
    settings = recipe.load(name, SMALL if on_cpu else {})
    full_sizes = sizes(settings)
    block_counts = dict.fromkeys(video_models.get(settings.backbone.kind).blocks, 1) if on_cpu else {}
    model_sizes = replace(full_sizes, transformer={**full_sizes.transformer, **block_counts})
    return RandomBackbone(settings, model_sizes, parts=("transformer",), device=device, only_clips=True)


class Batches:
    """Times forward passes for batches in which every clip uses a different adapter."""

    def __init__(self, backbone: RandomBackbone, largest: int) -> None:
        self.backbone = backbone
        settings = backbone.recipe
        self.rows = MixedLora(backbone.transformer, backbone.lora_target_modules())
        rank = settings.lora.rank
        self.loras = [
            LoraWeights(
                {
                    name: (
                        torch.randn(rank, site.a.shape[-1]).to(site.a),
                        torch.randn(site.b.shape[-1], rank).to(site.b),
                    )
                    for name, site in self.rows._sites.items()
                },
                scale=0.01,
            )
            for _ in range(largest)
        ]
        tokens = settings.backbone.max_sequence_length
        self.text = backbone.model.random_text(backbone.transformer.config, tokens, backbone.device)

    @torch.inference_mode()
    def seconds(self, clips: int) -> float:
        """Return the duration in seconds of one forward pass with a batch of `clips` clips."""
        self.rows.set_rows([[lora] for lora in self.loras[:clips]])
        latents = torch.randn(clips, *self.backbone.latent_shape(), device=self.backbone.device)
        text = stack_text([self.text] * clips)
        sigma = torch.full((clips,), 0.5)
        float(latents.sum())  # Synchronize with the GPU.
        started = time.perf_counter()
        float(self.backbone.predict_velocity(latents, sigma, text, 6.0).sum())
        return time.perf_counter() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--recipe", default="wan-480p")
    parser.add_argument("--batches", type=int, nargs="+", default=[2, 4], help="clips in a batch")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    device = torch.device(device_name())
    counts = [1, *options.batches]
    batches = Batches(new_backbone(options.recipe, device), max(counts))
    times: dict[int, list[float]] = {count: [] for count in counts}
    for _ in range(1 + options.rounds):
        for count in counts:
            times[count].append(batches.seconds(count))
    # The first round loads kernels, so it is excluded.
    medians = {count: statistics.median(durations[1:]) for count, durations in times.items()}
    shape = " x ".join(map(str, batches.backbone.latent_shape()))
    hardware = torch.cuda.get_device_name() if device.type == "cuda" else "a CPU, with a reduced model"
    print(f"{options.recipe} on {hardware}: {shape} latents")
    print("clips in a batch   seconds   time per clip vs. batch of 1")
    for count, seconds in medians.items():
        print(f"{count:16}{seconds:10.3g}{seconds / count / medians[1]:31.2f}")


if __name__ == "__main__":
    main()
