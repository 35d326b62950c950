"""Compares the CPU time of each of two ranks that split a clip's tokens with that of one process.

    python benchmarks/bench_token_parallel.py [--rounds 3]

The model is a narrow Wan transformer with random weights, in float32. The ranks communicate through gloo, whose threads
count toward their time. Waiting does not count, so the ratios show how the work divides, and not a GPU's speed-up.

The HPO step has one pair: the reference model's passes, the policy's passes with gradient checkpointing, and the update
with PyTorch's AdamW. It omits the face-identity loss, whose VAE and face recogniser run whole on every rank.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace

import torch
import torch.distributed as dist
from bench_training_step import random_pair
from trainers.ours import Magicid

from magicid import recipe
from magicid.models.backbones.token_parallel import split_tokens
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.sizes import published_sizes

RANKS = 2
NARROW = {"num_attention_heads": 4, "attention_head_dim": 64, "ffn_dim": 704, "num_layers": 2, "text_dim": 256}
SETTINGS = {
    "backbone.dtype": "float32",
    "trainer.precision": "float32",
    "sampling.frames": 17,
    "sampling.height": 336,
    "sampling.width": 592,  # 3,885 tokens, which two ranks cannot divide evenly
}


def workloads(*, split: bool) -> dict[str, Callable[[], object]]:
    """Build a model with a LoRA, and return the work to measure by name."""
    settings = recipe.load("wan-480p", SETTINGS)
    torch.manual_seed(0)
    sizes = replace(published_sizes(settings), transformer=NARROW)
    backbone = RandomBackbone(settings, sizes, parts=("transformer",), device=torch.device("cpu"))
    if split:
        split_tokens(backbone.transformer)
    trainer = Magicid(backbone)
    batch = random_pair(backbone.latent_shape(), NARROW["text_dim"])

    @torch.no_grad()
    def forward_pass() -> None:
        backbone.predict_velocity(batch.noise, batch.sigma, batch.text, 1.0)

    def hpo_step() -> None:
        trainer.reference_cache.clear()
        trainer.step("hpo", batch)

    return {"forward pass": forward_pass, "HPO step": hpo_step}


def cpu_seconds(work: Callable[[], object]) -> float:
    """Return the CPU time that all threads of this process spend on the work."""
    started = time.process_time()
    work()
    return time.process_time() - started


def measure(rank: int, folder: str, rounds: int) -> None:
    """Alternate between rank 0 alone and all ranks. Print the medians, counting the slowest rank of each round."""
    torch.set_num_threads(1)
    alone = workloads(split=False)  # This engine is created before the process group, so it never communicates.
    dist.init_process_group("gloo", f"file://{folder}/store", world_size=RANKS, rank=rank)
    for name, shared in workloads(split=True).items():
        times = []
        for _ in range(rounds):
            both = torch.tensor([0.0 if rank else cpu_seconds(alone[name]), cpu_seconds(shared)])
            dist.all_reduce(both, dist.ReduceOp.MAX)
            times.append(both.tolist())
        one, each = map(statistics.median, zip(*times))
        if rank == 0:
            print(f"{name:<14}one process {one:5.2f} s, each of {RANKS} ranks {each:5.2f} s, ratio {each / one:.2f}")
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(measure, (folder, options.rounds), RANKS)


if __name__ == "__main__":
    main()
