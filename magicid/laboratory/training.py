"""Runs the production SFT and HPO training loops in one process, one adapter at a time."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from magicid import recipe
from magicid.compat.hold import Hold
from magicid.compat.hpo import train_hpo
from magicid.compat.likeness import Followed, likeness_gradients
from magicid.models.backbones import load_backbone
from magicid.models.backbones.base import TextEmbeddings, VideoBackbone
from magicid.storage import sha256_json
from magicid.training.engine import Engine
from magicid.training.engines import create_engine
from magicid.training.hpo import optimize, rate_factor
from magicid.training.loop import LogRow, TrainingResult
from magicid.training.lora import LoraState
from magicid.training.losses.base import TrainingContext
from magicid.training.objective import RoundData, build_objective
from magicid.training.pairs import PairTensors, visits_of_step
from magicid.training.sft import train_sft

Say = Callable[[str], None]
Stack = dict[str, Tensor]  # Maps each LoRA tensor name to the stacked tensors (K, ...) of K people, as saved in files.


class Start(NamedTuple):
    """The settings of the SFT adapter from which preference training starts. Variants with equal settings share it.

    Attributes:
        captions: Whether SFT uses a separate caption for each photo.
        steps: The number of SFT steps.
        pictures: The fraction of SFT steps that train on single frames.
        moving: The number of additional SFT clips made from each photo by panning, rotating and zooming.
        picture_shift: The shift of the noise levels in the steps on single frames, or 0 for that of the other steps.
    """

    captions: bool
    steps: int
    pictures: float = 0.0
    moving: int = 0
    picture_shift: float = 0.0

    @classmethod
    def of(cls, settings: recipe.Recipe) -> Start:
        """Extract the SFT settings from a recipe."""
        sft = settings.sft
        return cls(sft.captions, sft.steps, sft.pictures, sft.moving, sft.picture_shift)

    @property
    def method(self) -> str:
        """Return the name of this SFT method in the result tables."""
        return "sft" + "_moving" * bool(self.moving) + "_captions" * self.captions


class Examples(NamedTuple):
    """One person's SFT data, with the meaning of the arguments of `Trainer.sft`."""

    clips: Tensor
    texts: Sequence[TextEmbeddings]
    ids: Sequence[str] = ()


class Pairs(dict[str, PairTensors]):
    """Maps the ID of each preference pair to its tensors in memory, with the interface that `train_hpo` expects."""

    @property
    def kinds(self) -> dict[str, str]:
        """Return the kind of each preference pair, such as identity pair or dynamic pair, keyed by pair ID."""
        return {pair_id: pair.kind for pair_id, pair in self.items()}

    @property
    def sha256(self) -> str:
        """Return a hash of the pairs' IDs and kinds."""
        return sha256_json(self.kinds)


@dataclass(frozen=True)
class Trainer:
    """Trains adapters sequentially on one loaded model.

    The `sft` and `hpo` methods take an argument `at`, which lists the steps after which a snapshot of the adapter is
    taken. Training ends at the largest of these steps.

    Attributes:
        engine: The training engine that updates the backbone's adapter.
        backbone: The video model.
        settings: The recipe from which the model was loaded.
        say: A callback that receives a message after each completed training.
        on_log: A callback that receives a log row every `trainer.log_every` steps.
    """

    engine: Engine
    backbone: VideoBackbone
    settings: recipe.Recipe
    say: Say
    on_log: Callable[[LogRow], None] = lambda row: None

    @classmethod
    def load(cls, settings: recipe.Recipe, device: torch.device, say: Say) -> Trainer:
        """Create a trainer with its own copy of the recipe's transformer."""
        backbone = load_backbone(settings, parts=("transformer",), device=device)
        modules = backbone.lora_target_modules()
        engine = create_engine(
            backbone.transformer, modules, settings.lora, settings.trainer, kind="torch", device=device
        )
        return cls(engine, backbone, settings, say)

    def sft(
        self,
        name: str,
        clips: Tensor,
        texts: Sequence[TextEmbeddings],
        sft: recipe.Sft,
        at: Sequence[int],
        ids: Sequence[str] = (),
        masks: Mapping[str, Tensor] | None = None,
    ) -> dict[int, LoraState]:
        """Run SFT on the latents (N, C, F, H, W) of N clips, with one text embedding per clip.

        The clips' `ids` decide their training noise. By default, they are made from `name`. `masks` are keyed by them.

        Returns:
            A snapshot of the adapter after each step in `at`, keyed by step.
        """
        ids = ids or [f"{name}/{number}" for number in range(len(clips))]
        sft = sft.model_copy(update={"steps": max(at)})
        data = dict(zip(ids, clips)), dict(zip(ids, texts))
        return self._train_with_snapshots(
            name, at, partial(train_sft, self.engine, self.backbone, *data, sft, self.settings.trainer, masks=masks)
        )

    def hpo_round(
        self, name: str, reference: LoraState, data: RoundData, hpo: recipe.Hpo, at: Sequence[int]
    ) -> dict[int, LoraState]:
        """Train one HPO round from the adapter `reference`, and return a snapshot after each step in `at`."""
        hpo = hpo.model_copy(update={"steps": max(at)})
        guidance_scale = self.settings.sampling.guidance_scale
        context = TrainingContext(self.engine, self.backbone, hpo, self.settings.trainer, guidance_scale)
        train = partial(optimize, context, build_objective(context, data), reference)
        return self._train_with_snapshots(name, at, train)

    def hpo(
        self,
        name: str,
        reference: LoraState,
        pairs: Mapping[str, PairTensors],
        followed: Followed | None,
        hpo: recipe.Hpo,
        at: Sequence[int],
        hold: Hold | None = None,
    ) -> dict[int, LoraState]:
        """Train as `hpo_round` does, with the arguments that `train_hpo` keeps from earlier releases.

        `followed` and `hold` are the inputs of the face-identity loss and of the motion guidance, or None without them.

        Returns:
            A snapshot of the adapter after each step in `at`, keyed by step.
        """
        hpo = hpo.model_copy(update={"steps": max(at)})
        train = partial(
            train_hpo,
            self.engine,
            self.backbone,
            Pairs(pairs),
            reference,
            hpo,
            self.settings.trainer,
            self.settings.sampling.guidance_scale,
            followed=followed,
            hold=hold,
        )
        return self._train_with_snapshots(name, at, train)

    def _train_with_snapshots(
        self, name: str, at: Sequence[int], train: Callable[..., TrainingResult]
    ) -> dict[int, LoraState]:
        snapshots = {}

        def take_snapshot(step: int) -> None:
            if step in at:
                snapshots[step] = self.engine.lora_state()

        result = train(on_step=take_snapshot, on_log=self.on_log)
        loss = next(row["loss"] for row in reversed(result.history) if "loss" in row)
        self.say(f"{name}: loss {loss:.4f} after {result.steps} steps")
        return snapshots

    def follow(self, name: str, reference: LoraState, followed: Followed, hpo: recipe.Hpo) -> LoraState:
        """Train the adapter `reference` further with only the face-identity loss, and return the new adapter.

        This needs no preference pairs and no reward model except the face recogniser. `followed` holds the loss's
        inputs.
        """
        engine = self.engine
        engine.set_reference(reference)
        engine.reset(
            reference, learning_rate=hpo.learning_rate, weight_decay=hpo.weight_decay, max_grad_norm=hpo.max_grad_norm
        )
        cosine = math.nan
        for step in range(hpo.steps):
            visits = visits_of_step(list(followed.clips), hpo.batch_size, hpo.seed, step)
            sums = likeness_gradients(
                engine,
                self.backbone,
                followed,
                [(visit, 1.0) for visit in visits],
                hpo,
                (0.0, hpo.face_max_noise),
                self.settings.trainer.shift,
                self.settings.sampling.guidance_scale,
            )
            engine.step(rate_factor(hpo, step))
            cosine = float(sums[0]) / hpo.batch_size
        self.say(f"{name}: likeness {cosine:.4f} after {hpo.steps} steps")
        return engine.lora_state()


def stacked(adapters: Sequence[LoraState]) -> Stack:
    """Stack several people's adapters along a new first dimension, so that they can be saved in one file."""
    return {name: torch.stack([adapter[name] for adapter in adapters]) for name in adapters[0]}
