"""Measures the host's work in an SFT step, an HPO step and a sampling step of `wan-480p-fast`.

    python -m benchmarks.bench_host_steps [--against FOLDER] [--steps 5] [--precision bfloat16]

The transformer has Wan 14B's 40 blocks, but a width of 24 and random weights. Its steps run the same Python and the
same operators as the real model's, with almost no arithmetic. Their CPU time therefore approximates the time in which
the host feeds a GPU. CUDA's own cost of a kernel launch, the VAE and the face recogniser are not included.

Each result is the median CPU time of a step with a batch of one. The plan's times for the host, in
`magicid/operations/planning/_host_time.py`, come from these results.
"""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from benchmarks.host_work import Cost, argument_parser, compare
from magicid import recipe
from magicid.models.backbones import adapter_slot
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.sizes import published_sizes
from magicid.recipe import Recipe
from magicid.training import lora
from magicid.training.engines import create_engine
from magicid.training.hpo import optimize
from magicid.training.losses.base import TrainingContext
from magicid.training.objective import RoundData, build_objective
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import PairTensors
from magicid.training.sft import train_sft
from magicid.training.step_kinds import KeptBlocks, StepKind
from magicid.videos._generation.model import LocalModel
from tests.training.random_pairs import Pairs
from tests.training.tiny_backbone import Bright

NARROW = {"num_attention_heads": 2, "attention_head_dim": 12, "ffn_dim": 32, "text_dim": 16, "freq_dim": 16}
LATENTS = (16, 2, 2, 4)  # C, F, H, W
OnStep = Callable[[int], None]


def narrow_backbone(settings: Recipe, *, only_clips: bool = False, **configuration: int) -> RandomBackbone:
    """Return the recipe's transformer with its published depth and almost no width."""
    published = published_sizes(settings)
    narrow = replace(published, transformer={**published.transformer, **NARROW, **configuration})
    torch.manual_seed(0)
    return RandomBackbone(settings, narrow, parts=("transformer",), device=torch.device("cpu"), only_clips=only_clips)


def random_text() -> dict[str, torch.Tensor]:
    return {"encoder_hidden_states": torch.randn(1, 2, NARROW["text_dim"])}


class Trainer:
    """Takes the training steps of a recipe on a narrow transformer."""

    def __init__(self, settings: Recipe, **configuration: int) -> None:
        self.settings = settings
        self.backbone = narrow_backbone(settings, **configuration)
        modules = self.backbone.lora_target_modules()
        self.engine = create_engine(
            self.backbone.transformer, modules, settings.lora, settings.trainer, kind="torch", device="cpu"
        )

    def sft(self, steps: int, on_step: OnStep, *, masked: bool = True, checkpointing: bool = False) -> lora.LoraState:
        """Take SFT steps on single frames, and return the adapter."""
        blocks = len(self.backbone.transformer.blocks)
        kept = KeptBlocks() if checkpointing else KeptBlocks(blocks, blocks)
        self.engine.blocks.kept_blocks = lambda kind, is_compiled: kept if kind is StepKind.FRAME else KeptBlocks()
        return train_sft(
            self.engine,
            self.backbone,
            {"photo": torch.randn(LATENTS)},
            {"photo": random_text()},
            self.settings.sft.model_copy(update={"steps": steps, "pictures": 1.0, "batch_size": 1}),
            self.settings.trainer,
            masks={"photo": torch.rand(LATENTS[-2:])} if masked else None,
            on_step=on_step,
        ).lora_state

    def hpo(self, steps: int, on_step: OnStep, *, with_pairs: bool) -> lora.LoraState:
        """Take HPO steps on single clips, and return the adapter. Without `with_pairs`, only the first has a pair."""
        changes = {"steps": steps, "batch_size": 1, "pair_every": 1 if with_pairs else steps, "error_level": 0.0}
        settings = self.settings.hpo.model_copy(update=changes)
        text = random_text()
        data = RoundData(
            Pairs(pair=PairTensors("pair", "P_dy", torch.randn(LATENTS), torch.randn(LATENTS), text)),
            {"clip": OwnClip("clip", torch.randn(LATENTS), text, np.zeros((1, 5, 2)))},
            Bright.temporal,
            lambda: (Bright(), torch.ones(LATENTS[0])),
            motion_weight=1.0,
            neutral_text=random_text(),
        )
        context = TrainingContext(self.engine, self.backbone, settings, self.settings.trainer, 1.0)
        reference = {name: tensor + 0.01 for name, tensor in lora.initial_state(self.engine.shapes, 0).items()}
        return optimize(context, build_objective(context, data), reference, on_step=on_step).lora_state


def forward_passes(
    backbone: RandomBackbone, steps: int, on_step: OnStep, apply_loras: Callable[[], None] = lambda: None
) -> None:
    """Run the transformer as unguided sampling steps do."""
    inputs = (torch.randn(1, *LATENTS), torch.tensor([0.5]), random_text(), 1.0)
    for step in range(steps):
        with torch.no_grad():
            apply_loras()
            backbone.predict_velocity(*inputs)
        on_step(step + 1)


def median_step(run: Callable[[int, OnStep], object], steps: int) -> Cost:
    """Return the median CPU time of `steps` steps, after one that is not timed."""
    ends: list[float] = []
    run(steps + 1, lambda step: ends.append(time.process_time()))
    seconds = statistics.median(later - earlier for earlier, later in itertools.pairwise(ends))
    return Cost(extra={"CPU-ms": 1000 * seconds})


def measure(root: str, steps: int, precision: str) -> dict[str, Cost]:
    torch.set_num_threads(1)
    torch.backends.mkldnn.enabled = False  # oneDNN needs long to prepare a bfloat16 product, and CUDA does not.
    settings = recipe.load("wan-480p-fast", {"backbone.dtype": precision, "trainer.precision": precision})
    trainer = Trainer(settings)
    person = trainer.backbone.lora_state_dict(trainer.engine.lora_state())

    base = narrow_backbone(settings, only_clips=True)
    generator = narrow_backbone(settings, only_clips=True)
    adapter_slot.load(generator.transformer, person, "default", settings.lora.alpha)  # unmerged, as on a GPU
    replica = LocalModel(narrow_backbone(settings, only_clips=True))
    loras = [LoraWeights.from_published(person, settings.lora.alpha, replica.backbone.transformer) for _ in range(2)]

    runs: dict[str, Callable[[int, OnStep], object]] = {
        "SFT step": trainer.sft,
        "SFT step with gradient checkpointing": partial(trainer.sft, checkpointing=True),
        "HPO step on a single clip": partial(trainer.hpo, with_pairs=False),
        "HPO step with a pair as well": partial(trainer.hpo, with_pairs=True),
        "sampling step of the job": partial(forward_passes, generator),
        "sampling step of a replica, with two LoRAs": partial(
            forward_passes, replica.backbone, apply_loras=lambda: replica.lora.set_rows([loras])
        ),
        "forward pass of the base model": partial(forward_passes, base),
    }
    return {name: median_step(run, steps) for name, run in runs.items()}


if __name__ == "__main__":
    parser = argument_parser(__doc__, storages=("disk",))
    parser.add_argument("--steps", type=int, default=5, help="the timed steps of each kind")
    parser.add_argument("--precision", choices=("bfloat16", "float32"), default="bfloat16")
    options = parser.parse_args()
    compare(measure, options, steps=options.steps, precision=options.precision)
