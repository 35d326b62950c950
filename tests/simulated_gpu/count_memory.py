"""Count the GPU memory of magicid's processes by running their own code on full-size models.

Each function returns the GiB of live tensors at the peak of each phase of one process, including the weights.
"""

from __future__ import annotations

import gc
import re
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch.utils._python_dispatch import _disable_current_modes

from magicid.clips.steering import Steering
from magicid.errors import RewardError
from magicid.models.backbones import offload
from magicid.models.backbones._streaming import StreamedLinear
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.backbones.people import TokenAssignment
from magicid.operations.engine_tuning import EngineTuning
from magicid.operations.planning._memory import Replica
from magicid.operations.planning.random_training import largest_face
from magicid.operations.planning.sizes import published_sizes
from magicid.recipe import Recipe
from magicid.rewards.head_colours import HeadColours
from magicid.rewards.likeness import Likeness
from magicid.training import lora
from magicid.training.engines import create_engine
from magicid.training.hpo import optimize
from magicid.training.losses.base import TrainingContext
from magicid.training.objective import RoundData, build_objective
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import PairTensors
from magicid.training.sft import train_sft
from magicid.videos._generation.sampler import BatchSampler
from serve.schema import VideoRequest
from tests.simulated_gpu import full_size
from tests.simulated_gpu.device import DEVICE, allocated_bytes, take_peak_bytes
from tests.simulated_gpu.shapes_only import GIB, ShapesOnly
from tests.training.random_pairs import Pairs

PERSON = torch.ones(512)


class Peaks(dict[str, float]):
    """Phase -> GiB at its peak, above what was allocated when the count began.

    Attributes:
        host_gib: the peak of the activations that were offloaded to host memory.
        streamed_gib: the streamed weights in host memory.
    """

    def __init__(self) -> None:
        gc.collect()
        self._baseline = allocated_bytes()
        self._host_bytes = 0
        self.host_gib = self.streamed_gib = 0.0

    @property
    def peak(self) -> float:
        return max(self.values())

    def add_host_bytes(self, change: int) -> None:
        self._host_bytes += change
        self.host_gib = max(self.host_gib, self._host_bytes / GIB)

    def count(self, phase: str, work: Callable[[], Any]) -> Any:
        take_peak_bytes()
        result = work()
        self[phase] = max(self.get(phase, 0.0), (take_peak_bytes() - self._baseline) / GIB)
        return result

    def load(self, recipe: Recipe, *parts: str, **options) -> full_size.FullSizeBackbone:
        backbone = self.count("loading", lambda: _backbone(recipe, *parts, **options))
        streamed = (layer for layer in backbone.transformer.modules() if isinstance(layer, StreamedLinear))
        self.streamed_gib = sum(layer.host_weight.nbytes for layer in streamed) / GIB
        return backbone


@contextmanager
def _counting() -> Iterator[Peaks]:
    peaks = Peaks()
    host_copy = offload._host_copy

    def counted_host_copy(tensor):
        copy = host_copy(tensor)
        peaks.add_host_bytes(copy.nbytes)
        weakref.finalize(copy, peaks.add_host_bytes, -copy.nbytes)
        return copy

    with ShapesOnly(), mock.patch.object(offload, "_host_copy", counted_host_copy):
        yield peaks


def _backbone(recipe: Recipe, *parts: str, **options) -> full_size.FullSizeBackbone:
    parts = parts or ("transformer", "vae", "text")
    return full_size.FullSizeBackbone(recipe, Path(recipe.backbone.path), parts=parts, device=DEVICE, **options)


def _adapter(backbone: full_size.FullSizeBackbone) -> dict[str, torch.Tensor]:
    """Return an adapter of the recipe's rank for all experts, under its published names."""
    rank = backbone.recipe.lora.rank
    state = {}
    for name, layer in backbone.transformer.named_modules():
        if re.fullmatch(backbone.lora_target_modules(), name):
            state[f"{name}.lora_A.weight"] = torch.zeros(rank, layer.in_features)
            state[f"{name}.lora_B.weight"] = torch.zeros(layer.out_features, rank)
    return backbone.lora_state_dict(state)


def _distillation(backbone: full_size.FullSizeBackbone) -> LoraWeights | None:
    """Return a LoRA of the size of the recipe's published one, which adapts all linear layers of the blocks."""
    if not backbone.recipe.fast.lora:
        return None
    changes = {"lora.layers": "all", "lora.rank": 128 if backbone.model.kind == "wan2.2-5b" else 64}
    wider = backbone.with_sampling()
    wider.recipe = backbone.recipe.with_overrides(changes)
    return LoraWeights.from_published(_adapter(wider), 1, backbone.transformer)


def _clip(recipe: Recipe) -> np.ndarray:
    return np.zeros((recipe.sampling.frames, recipe.sampling.height, recipe.sampling.width, 3), np.uint8)


def _load_trainer(peaks: Peaks, recipe: Recipe):
    backbone = peaks.load(recipe, "transformer", expert=0)
    modules = backbone.lora_target_modules()
    create = partial(create_engine, backbone.transformer, modules, recipe.lora, recipe.trainer, device=DEVICE)
    engine = peaks.count("loading", create)
    EngineTuning(engine, model_sizes=published_sizes(recipe)).prepare(recipe, "sft")
    clip = torch.empty(backbone.with_sampling(frames=recipe.training_frames).latent_shape())
    tokens = recipe.backbone.max_sequence_length
    text = backbone.model.random_text(backbone.transformer.config, tokens, torch.device("cpu"))
    return engine, backbone, clip, text


def hpo_trainer(recipe: Recipe, face_frames: int) -> Peaks:
    """Count a training worker under DeepSpeed in an HPO step.

    Args:
        face_frames: the face loss decodes the largest face that is permitted in so many frames.
    """
    with _counting() as peaks:
        engine, backbone, clip, text = _load_trainer(peaks, recipe._for_stage("hpo"))
        hpo = recipe.hpo.model_copy(update={"steps": 1})
        reference = lora.initial_state(engine.shapes, 0)
        pairs = Pairs(pair=PairTensors("pair", "P_dy", clip, clip, text))
        clips = {}
        if hpo.likeness:
            hpo = hpo.model_copy(update={"head_colour": 1.0})  # Turning it on must not exceed the estimate.
            likeness = Likeness(_backbone(recipe, "vae"), full_size.FullSizeRecogniser())
            landmarks = largest_face(recipe, likeness.spatial, face_frames)
            landmarks[:-4] = np.nan  # The loss then has to use the last latent frame.
            clips = {"clip": OwnClip("clip", clip, text, landmarks)}
        context = TrainingContext(engine, backbone, hpo, recipe.trainer, 6.0)
        data = RoundData(
            pairs, clips, backbone.model.frame_step, lambda: (likeness, PERSON), 1.0, text, HeadColours.plain_grey
        )
        objective = build_objective(context, data)
        peaks.count("HPO", lambda: optimize(context, objective, reference))
    return peaks


def sft_trainer(recipe: Recipe) -> Peaks:
    """Count a training worker under DeepSpeed in a masked SFT step, and while it decodes a still."""
    with _counting() as peaks:
        engine, backbone, clip, text = _load_trainer(peaks, recipe._for_stage("sft"))
        decoder = _backbone(recipe.with_overrides({"backbone.tile_vae": True}), "vae")
        sft = recipe.sft.model_copy(update={"steps": 1})
        inputs = (engine, backbone, {"photo": clip[:, :1]}, {"photo": text}, sft, recipe.trainer)
        masks = {"photo": torch.ones(8, 8)}
        peaks.count("SFT", lambda: train_sft(*inputs, masks=masks))
        peaks.count("a still", lambda: decoder.decode(clip[None, :, :1].to(DEVICE)))
    return peaks


def one_video(recipe: Recipe) -> Peaks:
    """Count `magicid generate` or a batch's generator on a plain video of one person."""
    with _counting() as peaks:
        backbone = peaks.load(recipe, only_clips=True)
        sampler = BatchSampler(backbone, max_batch=1)
        adapter = LoraWeights.from_published(_adapter(backbone), recipe.lora.alpha, backbone.transformer)
        clip = recipe.sampling
        request = VideoRequest("a man", clip.frames, clip.height, clip.width, clip.fps, 9, clip.guidance_scale, 0)
        peaks.count("text encoding", lambda: sampler.admit("video", request, adapter))
        peaks.count("denoising", lambda: _succeed(sampler.step()))
        latents = torch.empty(1, *backbone.latent_shape(), device=DEVICE)
        peaks.count("decoding", lambda: sampler.decode_all([(latents, request)]))
    return peaks


def generator(recipe: Recipe) -> Peaks:
    """Count a generator: one prompt, denoising with an adapter, and a clip decoded and encoded."""
    with _counting() as peaks:
        backbone = peaks.load(recipe, only_clips=True)
        backbone.load_adapter(_adapter(backbone))
        peaks.count("text encoding", lambda: backbone.encode_prompts(["a man"]))
        text = backbone.encode_prompts(["a man"])
        peaks.count("denoising", lambda: backbone.with_sampling(steps=2).sample_text(text, [0]))
        latents = torch.empty(1, *backbone.latent_shape(), device=DEVICE)
        peaks.count("decoding", lambda: backbone.decode(latents))
        peaks.count("encoding", lambda: backbone.encode_video(_clip(recipe)[None]))
    return peaks


def replica(recipe: Recipe, settings: Replica) -> Peaks:
    """Count a serving replica with a full adapter cache and a full batch of videos that show two people each.

    A replica decodes one video in a second thread while it denoises the next batch, so these two phases are added.
    """
    recipe = settings.with_longest_video(recipe)
    # `Apart.of` loops over values that `ShapesOnly` leaves undefined in a long clip.
    with _counting() as peaks, mock.patch.object(TokenAssignment, "of", partial(_with_real_values, TokenAssignment.of)):
        backbone = peaks.load(recipe.with_overrides({"rewards.identity": "world:identity"}), only_clips=True)
        sampler = BatchSampler(backbone, max_batch=settings.max_batch, distillation=_distillation(backbone))
        state = _adapter(backbone)
        cache = [LoraWeights.from_published(state, recipe.lora.alpha, backbone.transformer)]
        # One adapter beyond the limit: the cache loads a new one before it evicts an old one.
        while len(cache) <= max(2 * settings.max_batch, settings.cache_bytes // cache[0].nbytes):
            cache.append(LoraWeights.from_published(state, recipe.lora.alpha, backbone.transformer))
        likeness = Likeness(backbone, full_size.FullSizeRecogniser())
        clip = recipe.sampling
        request = VideoRequest("a man", clip.frames, clip.height, clip.width, clip.fps, 9, clip.guidance_scale, 0)
        frame = None if recipe.backbone.why_no_first_frame() else _clip(recipe)[0]
        for row in range(settings.max_batch):
            adapters = cache[2 * row : 2 * row + 2]
            peaks.count("text encoding", partial(sampler.admit, str(row), replace(request, people=2), *adapters))
            if frame is not None:
                sampler._rows[str(row)].first_frame = backbone.encode_first_frame(frame)
            people = sampler._rows[str(row)].people
            # A quarter of the tokens belongs to each person, as if both had been found already.
            owners = np.arange(len(backbone.token_grid())) % 4 % 3
            people.apart = TokenAssignment.of(owners, 2, DEVICE)
            people.is_due = lambda sigma: False
        peaks.count("denoising", lambda: _succeed(sampler.step()))
        if recipe.fast.lora:  # The distillation LoRA of a fast video enlarges the batch's buffers.
            for row in sampler._rows.values():
                row.loras = (*row.loras, sampler._distillation)
            peaks.count("denoising", lambda: _succeed(sampler.step()))
        peaks.count("idle", lambda: None)
        latents = torch.empty(1, *backbone.latent_shape(), device=DEVICE)
        peaks.count("decoding", lambda: sampler.decode_all([(latents, request)]))
        if frame is not None:
            peaks.count("encoding a first frame", lambda: backbone.encode_first_frame(frame))
            peaks["denoising and encoding"] = peaks["denoising"] + peaks["encoding a first frame"] - peaks["idle"]
        busiest = max(peaks["denoising"], peaks["text encoding"])
        peaks["denoising and decoding"] = busiest + peaks["decoding"] - peaks["idle"]
        for frames in sorted({1, 5, clip.frames}):
            steering = Steering(likeness, lambda picture: None, PERSON[None], 0.1)
            # The search for faces decodes the whole clip, which is counted above.
            steering._faces = lambda clean, frames=frames: [largest_face(recipe, likeness.spatial, frames)]
            peaks.count("steering", partial(steering.move, latents, latents, 0.5))
    return peaks


def _with_real_values(function, *arguments):
    with _disable_current_modes():
        return function(*arguments)


def _succeed(samples) -> None:
    assert [sample.error for sample in samples] == []


def motion_scorer(recipe: Recipe, folder: Path) -> Peaks:
    """Count RAFT on one clip, for the evaluation's flow and for the recipe's motion reward."""
    peaks = Peaks()
    model = full_size.motion_reward(folder, recipe.rewards.definition)
    with ShapesOnly():
        peaks.count("flow", lambda: _ignoring_values(model.flow, _clip(recipe)))
        if recipe.rewards.definition != "frame":
            # Aligned pairs share no frames, but `ShapesOnly` considers all large tensors equal.
            with mock.patch.object(torch, "equal", return_value=False):
                peaks.count("reward", lambda: _ignoring_values(model.measure, _clip(recipe)))
    return peaks


def semantics_scorer(recipe: Recipe, folder: Path) -> Peaks:
    """Count the vision-language model on one clip."""
    with _counting() as peaks:
        model = full_size.semantics_reward(folder, recipe.rewards.semantics_frames)
        peaks.count("scoring", lambda: _ignoring_values(model.score, _clip(recipe), "a man", recipe.sampling.fps))
    return peaks


def _ignoring_values(score, *arguments) -> None:
    """Run a scorer. Its result is undefined here, so it may reject that, but nothing else may fail."""
    try:
        with np.errstate(all="ignore"):
            score(*arguments)
    except RewardError as error:
        if "non-finite" not in error.problem:
            raise
