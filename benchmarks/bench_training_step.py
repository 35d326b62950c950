"""Compares one magicid training step with other trainers, reporting gradient differences and time ratios.

    python benchmarks/bench_training_step.py [--trainer CHECKOUT] [--rounds 5]

It runs an SFT step on one clip and a preference (HPO) step on one pair, with the base model as the reference. The model
is a Wan transformer with random weights and the width of Wan 2.1 1.3B. All trainers use the same LoRA, noise and text,
in float32, without gradient checkpointing, and with PyTorch's AdamW.

A plain diffusers and PEFT loop is always included. SimpleTuner is included if `--trainer` points to a checkout of it,
or if there is one next to this project. It needs one extra package: `pip install --target CHECKOUT ftfy`. musubi-tuner
is excluded, because it always computes attention in half precision and its gradients differ by 1e-3.

Times are single-threaded process CPU times, which barely depend on other load. They are medians of alternating steps.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import torch
from trainers.ours import Magicid
from trainers.plain import Plain
from trainers.trainer import Stage, Start, Trainer

from magicid import recipe
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.sizes import sizes
from magicid.training.lora import LoraState
from magicid.training.losses.preference import PairBatch
from magicid.training.pairs import draw, generator

SIMPLE_TUNER = Path(__file__).resolve().parents[2] / "SimpleTuner"
LAYERS = 2
RANK = 32
TEXT_TOKENS = 32
SETTINGS = {
    "backbone.path": "Wan2.1-T2V-1.3B-Diffusers",
    "backbone.dtype": "float32",
    "sampling.frames": 9,
    "sampling.height": 128,
    "sampling.width": 128,
    "lora.rank": RANK,
    "lora.alpha": RANK,
    "lora.layers": "all",
    "trainer.precision": "float32",
    "trainer.gradient_checkpointing": False,
}


def new_backbone() -> RandomBackbone:
    """Build the video model with random weights and without its VAE and text encoder."""
    settings = recipe.load("wan-480p", SETTINGS)
    published = sizes(settings)
    reduced = replace(published, transformer={**published.transformer, "num_layers": LAYERS})
    torch.manual_seed(0)
    return RandomBackbone(settings, reduced, parts=("transformer",), device=torch.device("cpu"))


def random_pair(shape: tuple[int, ...], text_width: int) -> PairBatch:
    """Build the random preference pair that every benchmarked step trains on."""
    drawn = draw(0, "pair", 0, shape, shift=3.0)
    random = generator(0, "clips")
    return PairBatch(
        ["pair/0"],
        winner=torch.randn((1, *shape), generator=random),
        loser=torch.randn((1, *shape), generator=random),
        noise=drawn.noise[None],
        sigma=drawn.sigma[None],
        text={"encoder_hidden_states": torch.randn(1, TEXT_TOKENS, text_width, generator=random)},
        weights=torch.ones(1),
    )


def other_trainers(start: Start, checkout: Path) -> list[Trainer]:
    """Return the trainers to compare with: the plain loop, and SimpleTuner if its checkout exists."""
    if not (checkout / "simpletuner").is_dir():
        print(f"skipping SimpleTuner; to include it, clone https://github.com/bghira/SimpleTuner to {checkout}")
        return [Plain(start)]
    sys.path.append(str(checkout))  # Append it so that it cannot shadow the installed packages.
    from trainers.simple_tuner import SimpleTuner

    return [Plain(start), SimpleTuner(start)]


def relative_difference(actual: LoraState, expected: LoraState) -> float:
    """Return the largest absolute gradient difference, divided by the largest expected gradient."""
    largest = max(float(tensor.abs().max()) for tensor in expected.values())
    return max(float((actual[name] - tensor).abs().max()) for name, tensor in expected.items()) / largest


def measure(stage: Stage, ours: Magicid, others: list[Trainer], batch: PairBatch, rounds: int) -> None:
    """Print the gradient differences and step time ratios of all trainers for one stage."""
    expected = ours.gradients(stage, batch)
    differences = [relative_difference(trainer.gradients(stage, batch), expected) for trainer in others]

    def uncached_step() -> None:
        ours.reference_cache.clear()
        ours.step(stage, batch)

    steps: dict[str, Callable[[], None]] = {"magicid": uncached_step}
    if stage == "hpo":
        steps["magicid, cached reference errors"] = lambda: ours.step(stage, batch)
    steps |= {trainer.name: lambda trainer=trainer: trainer.step(stage, batch) for trainer in others}  # type: ignore[misc]
    times: dict[str, list[float]] = {name: [] for name in steps}
    for _ in range(rounds):
        for name, step in steps.items():
            started = time.process_time()
            step()
            times[name].append(time.process_time() - started)

    medians = {name: statistics.median(values) for name, values in times.items()}
    print(
        f"\n{stage.upper()} step{'':<26}{'seconds':>8}" + "".join(f"{'vs ' + trainer.name:>22}" for trainer in others)
    )
    for name, seconds in medians.items():
        print(f"{name:<34}{seconds:8.2f}" + "".join(f"{seconds / medians[trainer.name]:22.2f}" for trainer in others))
    print(f"{'relative gradient difference':<42}" + "".join(f"{value:22.0e}" for value in differences))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trainer", type=Path, default=SIMPLE_TUNER, help="a checkout of SimpleTuner")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    backbone = new_backbone()
    transformer = backbone.transformer
    configuration = dict(transformer.config)
    weights = transformer.state_dict()  # before there is a LoRA
    ours = Magicid(backbone)
    start = Start(configuration, weights, ours.lora, RANK, backbone.lora_target_modules())
    others = other_trainers(start, options.trainer)
    batch = random_pair(backbone.latent_shape(), configuration["text_dim"])
    for stage in ("sft", "hpo"):
        measure(stage, ours, others, batch, options.rounds)


if __name__ == "__main__":
    main()
