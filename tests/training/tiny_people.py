"""Trains people on the tiny folders of the shipped recipes, with the engine's settings that a job would choose."""

from __future__ import annotations

import torch

from magicid.models.backbones import load_backbone
from magicid.operations.engine_tuning import EngineTuning
from magicid.training import lora
from magicid.training.engines import create_engine
from magicid.training.pairs import PairTensors
from magicid.training.sft import train_sft
from tests.tiny_models import DEVICE, tiny_recipe
from tests.training.hpo_round import train_round
from tests.training.random_pairs import Pairs

MODELS = ["wan-480p", "wan22-480p", "wan22-5b", "hunyuan-480p"]
CAPTIONS = ["a man", "a woman walks on the beach", "a person nods"]
PHOTO_SIZES = [(4, 6), (8, 4), (6, 6)]  # in latent pixels


class TinyTrainer:
    """A worker in float32, unless `changes` say otherwise. They are dotted keys with `__` in place of the dot."""

    def __init__(self, name, folders, *, kind="torch", device=DEVICE, on_compile=lambda: None, **changes):
        changes = {"trainer__precision": "float32", "trainer__log_every": 1, **changes}
        self.recipe = tiny_recipe(name, folders[name], **changes)
        self.backbone = load_backbone(self.recipe, parts=("transformer", "text"), device=device, expert=0)
        modules = self.backbone.lora_target_modules()
        self.engine = create_engine(
            self.backbone.transformer, modules, self.recipe.lora, self.recipe.trainer, kind=kind, device=device
        )
        self.tuning = EngineTuning(self.engine, on_compile)

    def text(self, caption):
        encoded = self.backbone.encode_prompts([caption])
        return {name: tensor.cpu() for name, tensor in encoded.items() if not name.startswith("negative")}

    def sft(self, steps=3, photo_sizes=PHOTO_SIZES, checkpoints=None, **callbacks):
        """Run masked SFT on a random photo of each size."""
        self.tuning.prepare(self.recipe, "sft")
        random = torch.Generator().manual_seed(0)
        clips = {str(size): torch.randn(4, 1, *size, generator=random) for size in photo_sizes}
        texts = {name: self.text(caption) for name, caption in zip(clips, CAPTIONS)}
        masks = {name: torch.rand(8, 8, generator=random) for name in clips}
        settings = self.recipe.sft.model_copy(update={"steps": steps})
        inputs = (self.engine, self.backbone, clips, texts, settings, self.recipe.trainer, checkpoints)
        return train_sft(*inputs, masks=masks, **callbacks)

    def hpo(self, steps=2, **options):
        """Train on one random pair, from a reference that changes the model's output."""
        self.tuning.prepare(self.recipe, "hpo")
        winner, loser = torch.randn(2, 4, 2, 4, 6, generator=torch.Generator().manual_seed(1))
        pairs = Pairs(pair=PairTensors("pair", "P_dy", winner, loser, self.text(CAPTIONS[1])))
        reference = {name: tensor + 0.05 for name, tensor in lora.initial_state(self.engine.shapes, 0).items()}
        settings = self.recipe.hpo.model_copy(update={"steps": steps, "error_level": 0.0, "noise_draws": 1})
        return train_round(self.engine, self.backbone, pairs, reference, settings, self.recipe.trainer, 6.0, **options)


def column(result, name):
    return [row[name] for row in result.history]
