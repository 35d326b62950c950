"""Runs the job's SFT and HPO on random weights and random data, and times their steps."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from magicid import video_models
from magicid.operations.engine_tuning import EngineTuning
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.recipe import Recipe
from magicid.rewards import largest_face_px
from magicid.rewards.head_colours import HeadColours
from magicid.rewards.likeness import FaceNetwork, Likeness
from magicid.training import lora
from magicid.training.engines import create_engine
from magicid.training.hpo import optimize
from magicid.training.loop import SPEED_COLUMN, TrainingResult
from magicid.training.losses.base import TrainingContext
from magicid.training.objective import RoundData, build_objective
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import PairTensors, first_frames
from magicid.training.sft import train_sft

_CPU = torch.device("cpu")
# ArcFace's five landmarks, as fractions of the side of its crop.
_LANDMARKS = np.array([[38.3, 51.7], [73.5, 51.5], [56.0, 71.7], [41.5, 92.4], [70.7, 92.2]]) / 112


class RandomTrainer:
    """A single training worker with the recipe's memory settings, which compiles whenever the job's would.

    Args:
        recogniser: the face recogniser of HPO's face-identity loss. None uses a stand-in.
    """

    def __init__(self, costs: Costs, device: torch.device, recogniser: FaceNetwork | None = None) -> None:
        recipe = costs.recipe
        self.costs = costs
        self.backbone = RandomBackbone(recipe, costs.sizes, parts=("transformer",), device=device)
        modules = self.backbone.lora_target_modules()
        # On a GPU, this is the job's own call. A CPU's figures are only extrapolated, and should need no DeepSpeed.
        kind: Literal["deepspeed", "torch"] = "torch" if device.type == "cpu" else "deepspeed"
        self.engine = create_engine(
            self.backbone.transformer, modules, recipe.lora, recipe.trainer, kind=kind, device=device
        )
        self._tuning = EngineTuning(self.engine, model_sizes=costs.sizes)
        self._data = RandomData(costs, self.backbone, recogniser)
        self._trainer = recipe.trainer.model_copy(update={"log_every": 1})

    def sft(self, steps: int, photo_sizes: Sequence[tuple[int, int] | None] = (None,)) -> TrainingResult:
        """Train on one random photo of each size. The result's history has a row for each step."""
        recipe = self.costs.recipe
        self._tuning.prepare(recipe, "sft")
        clips = {
            str(number): first_frames(
                torch.randn(self._data.clip_shape(size)), recipe.sft.frames, self.costs.sizes.temporal
            )
            for number, size in enumerate(photo_sizes)
        }
        texts = dict.fromkeys(clips, random_text(self.costs, _CPU))
        masks = {name: torch.rand(clip.shape[-2:]) for name, clip in clips.items()} if recipe.sft.masked else None
        settings = recipe.sft.model_copy(update={"steps": steps})
        return train_sft(self.engine, self.backbone, clips, texts, settings, self._trainer, masks=masks)

    def hpo(self, steps: int, face_frames: int, *, pair_every: int = 0) -> TrainingResult:
        """Train on one batch of pairs, whose reference errors the first step computes and the later ones reuse.

        Args:
            face_frames: the face-identity loss decodes the largest face that is permitted in so many frames.
            pair_every: replaces the recipe's `hpo.pair_every`.
        """
        recipe = self.costs.recipe
        self._tuning.prepare(recipe, "hpo")
        # Measuring the error level would add the reference's passes over 32 pairs.
        changes = {"steps": steps, "validate_every": 0, "error_level": 0.0, "noise_draws": 1}
        settings = recipe.hpo.model_copy(update={**changes, "pair_every": pair_every or recipe.hpo.pair_every})
        context = TrainingContext(self.engine, self.backbone, settings, self._trainer, recipe.sampling.guidance_scale)
        objective = build_objective(context, self._data.round(face_frames))
        return optimize(context, objective, lora.initial_state(self.engine.shapes, 0))


class RandomData:
    """Creates the random clips of a recipe, and the face models that their losses need. See `RandomTrainer`."""

    def __init__(self, costs: Costs, backbone: RandomBackbone, recogniser: FaceNetwork | None = None) -> None:
        self.costs = costs
        self.backbone = backbone
        self._recogniser = recogniser or _RandomRecogniser()

    def clip_shape(self, size: tuple[int, int] | None = None) -> tuple[int, int, int, int]:
        """Return the latents' shape (C, F, H, W) of a training clip of the recipe's size, or of (height, width) px."""
        changes = {"height": size[0], "width": size[1]} if size else {}
        return self.backbone.with_sampling(frames=self.costs.recipe.training_frames, **changes).latent_shape()

    def round(self, face_frames: int) -> RoundData:
        """Return random pairs, and a random clip whose face makes the loss decode `face_frames` frames."""
        costs = self.costs
        shape = self.clip_shape()
        landmarks = largest_face(costs.recipe, costs.sizes.spatial, face_frames)
        landmarks[: -costs.sizes.temporal] = np.nan
        clip = OwnClip("clip", torch.randn(shape), random_text(costs, _CPU), landmarks)
        pairs = _RandomPairs(costs.recipe.hpo.batch_size, torch.randn(shape), clip)
        return RoundData(
            pairs,
            {"clip": clip},
            costs.sizes.temporal,
            lambda: self._face,
            motion_weight=1.0,
            neutral_text=clip.text,
            load_head_colours=HeadColours.plain_grey,
        )

    @cached_property
    def _face(self) -> tuple[Likeness, Tensor]:
        device = self.backbone.device
        network = self._recogniser
        crop = network.align(torch.zeros(1, 3, 16, 16, device=device), (16 * _LANDMARKS[None]).astype(np.float32))
        autoencoder = RandomBackbone(self.costs.recipe, self.costs.sizes, parts=("vae",), device=device)
        return Likeness(autoencoder, network), F.normalize(torch.ones(network.embed_crops(crop).shape))[0]


def step_seconds(result: TrainingResult) -> list[float]:
    """Return the seconds of each step of a `RandomTrainer`, as the job's log would record them."""
    return [1 / row[SPEED_COLUMN] for row in result.history]


def random_text(costs: Costs, device: torch.device) -> dict[str, torch.Tensor]:
    backbone = costs.recipe.backbone
    model = video_models.get(backbone.kind)
    return model.random_text(costs.sizes.transformer, backbone.max_sequence_length, device)


def largest_face(recipe: Recipe, spatial: int, frames: int) -> np.ndarray:
    """Return the landmarks (frames, 5, 2) of the largest face that is still decoded through so many frames."""
    size = np.array([recipe.sampling.width, recipe.sampling.height])
    side = largest_face_px(frames, spatial) - 2 if frames > 1 else size.max()
    return np.stack([(_LANDMARKS - 0.5) * side + size / 2] * frames).astype(np.float32)


@dataclass(frozen=True)
class _RandomPairs:
    """Equal preference pairs, in which a random winner beats a clip."""

    count: int
    winner: Tensor
    loser: OwnClip

    @property
    def kinds(self) -> dict[str, str]:
        """The kind of each pair, by its id."""
        return {f"pair {number}": "P_dy" for number in range(self.count)}

    @property
    def sha256(self) -> str:
        """An empty string. Training uses this hash only when it resumes, which a benchmark never does."""
        return ""

    def __getitem__(self, pair_id: str) -> PairTensors:
        """Return the pair."""
        return PairTensors(pair_id, "P_dy", self.winner, self.loser.latents, self.loser.text)


class _RandomRecogniser:
    """A stand-in for a face recogniser that is unavailable. The VAE's decoding dominates the cost of the face loss."""

    def region(self, landmarks_N52: np.ndarray) -> tuple[float, float, float, float]:
        """Return about the box of ArcFace's crop."""
        points = landmarks_N52.reshape(-1, 2)
        side = np.ptp(points[:, 1]) / np.ptp(_LANDMARKS[:, 1])
        corner = points.min(0) - side * _LANDMARKS.min(0)
        return (*corner.tolist(), *(corner + side).tolist())

    def align(self, pictures_NCHW: Tensor, landmarks_N52: np.ndarray) -> Tensor:
        """Downsample each picture to 16x16 pixels, ignoring the landmarks."""
        return F.adaptive_avg_pool2d(pictures_NCHW, 16)

    def embed_crops(self, crops_NCHW: Tensor) -> Tensor:
        """Return the pixels as the embedding."""
        return crops_NCHW.flatten(1)
