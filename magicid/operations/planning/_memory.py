"""Estimates the peak GPU memory of each process from model sizes alone, without loading anything.

A process holds weights and adapters, plus the activations of its most demanding phase. Each video model's
`MemoryProfile` gives the activation bytes per token and per pixel. These figures were measured on a simulated GPU at
the published model sizes. tests/simulated_gpu/test_memory_estimates.py checks that each estimate is between 0 and 25 %
above the simulated peak.

There is one estimate for each kind of process: `training_memory`, `sampling_memory` (a job's clip generator),
`replica_memory` (the endpoint) and `reward_memory`. Streamed weights stay in host memory, and are copied to the GPU
while their layer runs. A model with experts has several transformers, each for one range of noise levels.

The simulation counts only live tensors. `CUDA_OVERHEAD_GIB` is added for all other GPU memory; that value has not been
confirmed on a real GPU.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from magicid.operations.planning.sizes import Sizes
from magicid.recipe import Recipe
from magicid.rewards import FACE_PIXELS
from magicid.rewards.base import Reward
from magicid.rewards.built_in import OpticalFlow, PromptFollowing
from magicid.training.losses.registry import decodes_faces
from magicid.training.step_kinds import KeptBlocks, StepKind

if TYPE_CHECKING:
    from magicid.videos._generation.request import VideoRequest

GIB = 2**30
CUDA_OVERHEAD_GIB = 1.5  # per process: the CUDA context, cuDNN's workspaces and fragmentation
PROCESS_HOST_GIB = 4.0  # per process: Python, the libraries and a few clips

REPLICA = "a serving replica"
_MARGIN = 1.02  # for rounded parameter counts and small tensors
_BYTES = {"float32": 4, "bfloat16": 2, "float16": 2}
_TRAINED_ADAPTER_BYTES = 32  # per parameter: policy, reference, master copy, two Adam moments and three gradients
_FEED_FORWARD_ADAPTERS = 2.2  # lora.layers = "all" makes an adapter at most this much larger
_ZERO_3_LIVE_PARAMETERS = 1e9  # DeepSpeed's default for stage3_max_live_parameters
_RECOGNISER_BYTES = 65e6 * 4  # ResNet-100 in float32
_LARGEST_TEXT_LAYER = 0.19  # fraction of the text encoder: UMT5's embedding table
_OFFLOADED_FACE = 0.3  # fraction of a decoded face's activations that is on the GPU at once while they are offloaded
_BLOCK_INPUT = 2  # bytes per token and hidden dimension, which even a checkpointed block keeps
_ATTENTION_RESULT = 4.1  # the same for up to two attentions in a block, with their log-sum-exp
_CLIP_BYTES, _JOINED_TILES_BYTES = 24, 58  # per pixel and frame: a clip's copies beside the VAE, and while tiles blend


@dataclass(frozen=True)
class MemoryNeed:
    """The estimated memory of one process, in GiB.

    Attributes:
        overhead: the allowance for CUDA itself.
        host: host memory, which is not part of `total`. It includes the weights while they are loaded.
        offloaded: the part of `host` that offloaded tensors and streamed weights occupy. Unlike weights that are only
            being loaded, they are needed all the time.
        streamed: the part of `offloaded` that the transformer's streamed weights occupy.
    """

    weights: float
    adapters: float
    activations: float
    overhead: float = 0.0
    host: float = 0.0
    offloaded: float = 0.0
    streamed: float = 0.0

    @property
    def total(self) -> float:
        """The peak on the process's device."""
        return self.weights + self.adapters + self.activations + self.overhead


@dataclass(frozen=True)
class Replica:
    """The endpoint's settings that affect a replica's GPU memory. The defaults are those of a replica with a GPU.

    Attributes:
        max_frames: the longest video that a request may ask for. It counts only if it exceeds `sampling.frames`.
    """

    max_batch: int = 1
    cache_bytes: int = 2 << 30
    max_frames: int = 0

    def with_longest_video(self, recipe: Recipe) -> Recipe:
        """Return a copy of the recipe whose clips are as long as the longest video of this replica."""
        sampling = recipe.sampling.model_copy(update={"frames": max(self.max_frames, recipe.sampling.frames)})
        return recipe.model_copy(update={"sampling": sampling})

    def _estimate(self, recipe: Recipe, size: Sizes) -> tuple[str, MemoryNeed]:
        """Return the name and the memory of the process that does this work."""
        return REPLICA, replica_memory(recipe, size, self)


@dataclass(frozen=True)
class KnownVideos(Replica):
    """The work of `magicid generate` or a batch, which know their requests and make one video after the other.

    Attributes:
        people: the most adapters in one video.
    """

    cache_bytes: int = 0
    people: int = 1
    steers: bool = False
    has_first_frame: bool = False

    @classmethod
    def of(cls, requests: Sequence[VideoRequest]) -> KnownVideos:
        """Return the work that covers all these requests."""
        return cls(
            max_frames=max(request.frames for request in requests),
            people=max(1, *(request.people for request in requests)),
            steers=any(request.steering for request in requests),
            has_first_frame=any(request.source for request in requests),
        )

    def _estimate(self, recipe: Recipe, size: Sizes) -> tuple[str, MemoryNeed]:
        return "a generator of videos", _videos_memory(recipe, size, self)


def training_memory(recipe: Recipe, size: Sizes) -> MemoryNeed:
    """Estimate a training worker's peak memory in SFT or HPO, whichever needs more."""
    return _largest([stage_memory(recipe, size, stage) for stage in (("sft", "hpo") if recipe.hpo.steps else ("sft",))])


def stage_memory(recipe: Recipe, size: Sizes, stage: str) -> MemoryNeed:
    """Estimate the peak memory of a worker that trains the stage "sft" or "hpo", whether it compiles or not."""
    return _largest(
        [
            _step_memory(_for_step(recipe, size, kind), size, kind, _kept_bytes(recipe, size, kind, is_compiled))
            for kind in _step_kinds(recipe, stage)
            for is_compiled in ((False, True) if recipe.memory.training_gib else (False,))
        ]
    )


def kept_blocks(recipe: Recipe, size: Sizes, kind: StepKind, is_compiled: bool) -> KeptBlocks:
    """Return the blocks whose activations fit `memory.training_gib` in a kind of step.

    Attention's results come first, because they save the most operations per byte. A step that must offload keeps
    nothing, because copying an activation to the host takes longer than recomputing it.
    """
    if recipe.memory.training_gib is None:
        return KeptBlocks() if recipe.trainer.gradient_checkpointing else KeptBlocks(size.blocks, size.blocks)
    step_recipe = _for_step(recipe, size, kind)
    if step_recipe.memory.offload_activations or not recipe.memory.training_gib:
        return KeptBlocks()
    spare = max(0.0, recipe.memory.training_gib - _step_memory(step_recipe, size, kind).total) * GIB / _MARGIN
    attention_bytes, whole_bytes = _bytes_per_kept_block(recipe, size, kind, is_compiled)
    attention = min(size.blocks, int(spare / attention_bytes))
    whole = min(attention, int((spare - attention * attention_bytes) / (whole_bytes - attention_bytes)))
    return KeptBlocks(attention, whole, skips_offloading=True)


def offloaded_activation_bytes(recipe: Recipe, size: Sizes, kind: StepKind) -> float:
    """Return the bytes that one clip's pass with gradients copies to the host, and then back."""
    if not _for_step(recipe, size, kind).memory.offload_activations:
        return 0.0
    need = _step_memory(recipe, size, kind)
    return (need.offloaded - need.streamed) * GIB / _clips_per_pass(recipe, kind)


def _for_step(recipe: Recipe, size: Sizes, kind: StepKind) -> Recipe:
    """Return the recipe without offloaded activations if this kind of step fits `memory.training_gib` that way."""
    if not (recipe.memory.offload_activations and recipe.memory.training_gib):
        return recipe
    resident = recipe._with_memory(offload_activations=False)
    return resident if _step_memory(resident, size, kind).total <= recipe.memory.training_gib else recipe


def _largest(needs: Sequence[MemoryNeed]) -> MemoryNeed:
    on_host = max(needs, key=lambda need: need.offloaded)
    on_gpu = max(needs, key=lambda need: need.total)
    return replace(on_gpu, host=on_host.host, offloaded=on_host.offloaded, streamed=on_host.streamed)


def _step_kinds(recipe: Recipe, stage: str) -> list[StepKind]:
    if stage == "hpo":
        return [StepKind.PAIR, StepKind.OWN_CLIP] if recipe.hpo.trains_on_own_clips else [StepKind.PAIR]
    if sft_frames(recipe) == 1:
        return [StepKind.FRAME]
    return [StepKind.PHOTO_CLIP, StepKind.FRAME] if recipe.sft.pictures else [StepKind.PHOTO_CLIP]


def step_frames(recipe: Recipe, kind: StepKind) -> int:
    """Return the number of video frames in each clip of a kind of step."""
    frames = {StepKind.FRAME: 1, StepKind.PHOTO_CLIP: sft_frames(recipe), StepKind.OWN_CLIP: recipe.hpo.face_frames}
    return min(frames.get(kind) or recipe.training_frames, recipe.training_frames)


def _clips_per_pass(recipe: Recipe, kind: StepKind) -> int:
    if recipe.trainer.gradient_checkpointing:
        return 1
    batch_size = recipe.sft.batch_size if kind.stage == "sft" else recipe.hpo.batch_size
    return math.ceil(batch_size / recipe.resources.workers_per_slot) * (2 if kind is StepKind.PAIR else 1)


def _step_unit(recipe: Recipe, size: Sizes, kind: StepKind) -> float:
    return _clips_per_pass(recipe, kind) * _activation_unit(recipe, size, step_frames(recipe, kind))


def _copied_block_bytes(recipe: Recipe, size: Sizes, kind: StepKind) -> float:
    """Return the bytes of a block's weights if its backward pass needs a streamed or converted copy, and else 0."""
    is_copied = recipe.backbone.storage_dtype or recipe._for_stage(kind.stage).memory.stream_for_training
    return _block_bytes(recipe, size) if is_copied else 0.0


def _bytes_per_kept_block(recipe: Recipe, size: Sizes, kind: StepKind, is_compiled: bool) -> tuple[float, float]:
    """Return what a block keeps beyond its input: with attention's result alone, and with everything."""
    profile = size.model.memory_profile(size.transformer)
    unit = _step_unit(recipe, size, kind)
    video, text = size.tokens(recipe, step_frames(recipe, kind))
    kept_unit = unit * (video + profile.kept_text_share * text) / (video + text)
    whole = (profile.kept_compiled if is_compiled else profile.kept) * kept_unit - _BLOCK_INPUT * unit
    return _ATTENTION_RESULT * kept_unit, whole + _copied_block_bytes(recipe, size, kind)


def _kept_bytes(recipe: Recipe, size: Sizes, kind: StepKind, is_compiled: bool) -> float:
    kept = kept_blocks(recipe, size, kind, is_compiled)
    attention_bytes, whole_bytes = _bytes_per_kept_block(recipe, size, kind, is_compiled)
    return (kept.attention - kept.whole) * attention_bytes + kept.whole * whole_bytes


def _step_memory(recipe: Recipe, size: Sizes, kind: StepKind, kept_bytes: float = 0.0) -> MemoryNeed:
    """Estimate a step whose blocks keep their inputs and `kept_bytes` more.

    The peak occurs in the backward pass of one transformer block, or when HPO's face-identity loss decodes a face
    region of the maximum size. SFT's stills are decoded between steps, so their activations add to no others.
    """
    recipe = recipe._for_stage(kind.stage)
    holds_face_models = kind.stage == "hpo" and decodes_faces(recipe.hpo)
    face = _face_bytes(recipe, size) if holds_face_models and kind is StepKind.OWN_CLIP else 0.0
    profile = size.model.memory_profile(size.transformer)
    loaded = transformer_bytes(recipe, size)
    streamed = streamed_bytes(recipe, size, trains=True)
    weights = loaded - streamed
    if recipe.trainer.zero_stage == 3:
        gathered = _ZERO_3_LIVE_PARAMETERS * _BYTES[recipe.backbone.dtype]
        weights = min(weights, weights / recipe.resources.workers_per_slot + gathered)
    if holds_face_models or recipe.stills.times:
        weights += vae_bytes(recipe, size)
    if holds_face_models:
        weights += _RECOGNISER_BYTES
    # The profile's coefficients, such as `backward`, become bytes when they are multiplied by this unit.
    unit = _step_unit(recipe, size, kind)
    backward = profile.backward + (profile.feed_forward_adapters if recipe.lora.layers == "all" else 0)
    saved = _BLOCK_INPUT * size.blocks * unit + kept_bytes
    working = backward * unit + _copied_block_bytes(recipe, size, kind)
    if recipe.memory.offload_activations:
        activations = max(working, _OFFLOADED_FACE * face)
        offloaded = saved + profile.forward / 2 * unit + face
    else:  # the layers before and after the blocks keep at most half of a forward pass
        activations = saved + max(working, profile.forward / 2 * unit + face)
        offloaded = 0.0
    if recipe.stills.times:
        activations = max(activations, _still_bytes(recipe, size))
    adapters = _adapter_parameters(recipe, size) * _TRAINED_ADAPTER_BYTES
    host = loaded + _float8_source_bytes(recipe, size)
    return _need(weights, adapters, activations, host, offloaded, streamed, on_gpu=recipe.resources.worker_gpus > 0)


def sft_frames(recipe: Recipe) -> int:
    return recipe.sft.trained_frames or recipe.training_frames


def sampling_memory(recipe: Recipe, size: Sizes) -> MemoryNeed:
    """Estimate the peak memory of a job's generator of clips.

    It is planned like a plain video of `magicid generate`, so that a machine that may train can also generate.
    """
    on_gpu = recipe.resources.generator.gpus > 0
    return _videos_memory(recipe, size, KnownVideos(), is_fast=recipe.makes_fast_clips, on_gpu=on_gpu)


def _videos_memory(
    recipe: Recipe, size: Sizes, videos: KnownVideos, *, is_fast: bool = True, on_gpu: bool = True
) -> MemoryNeed:
    """Estimate a process that encodes the prompt, denoises, steers and decodes in turn. The largest phase counts."""
    recipe = videos.with_longest_video(recipe)
    weights, text_encoding, host, streamed = _pipeline_bytes(recipe, size)
    weights += videos.steers * _RECOGNISER_BYTES
    # `MixedLora` holds a copy of each LoRA.
    adapters = 2 * (videos.people * adapter_bytes(recipe, size) + is_fast * distillation_bytes(recipe, size))
    steering, offloaded = _steering_bytes(recipe, size) if videos.steers else (0.0, 0.0)
    offloaded += text_encoding / _LARGEST_TEXT_LAYER
    denoising = _forward_bytes(recipe, size, has_first_frame=videos.has_first_frame)
    activations = max(text_encoding, denoising, steering, _decoding_bytes(recipe, size))
    return _need(weights, adapters, activations, host, offloaded, streamed, on_gpu=on_gpu)


def replica_memory(recipe: Recipe, size: Sizes, replica: Replica) -> MemoryNeed:
    """Estimate a serving replica's peak GPU memory, with a full batch of two-person videos and a full adapter cache.

    A replica decodes one video while it denoises the next batch, so the activations of these two phases add up. Any
    request may also ask for face steering. Steering pauses both phases, so its activations are not added to theirs.
    If the recipe has a distillation LoRA, every video of the batch is assumed to be fast. Every video is assumed to
    have the maximum length, and a given first frame if the model takes one. The VAE's weights include its encoder,
    which takes turns with the decoder, and the decoder needs at least as much memory.
    """
    recipe = replica.with_longest_video(recipe)
    weights, text_encoding, host, streamed = _pipeline_bytes(recipe, size)
    adapter = adapter_bytes(recipe, size)
    # The cache loads a new adapter before it evicts an old one, and the batch has its own copy of each.
    adapters = max(replica.cache_bytes, 2 * replica.max_batch * adapter) + (1 + 2 * replica.max_batch) * adapter
    adapters += (1 + replica.max_batch) * distillation_bytes(recipe, size)
    face, offloaded = _steering_bytes(recipe, size)
    offloaded += text_encoding / _LARGEST_TEXT_LAYER
    denoising = replica.max_batch * _forward_bytes(recipe, size, has_first_frame=True)
    generating = max(text_encoding, denoising) + _decoding_bytes(recipe, size)
    return _need(weights + _RECOGNISER_BYTES, adapters, max(generating, face), host, offloaded, streamed, on_gpu=True)


def reward_memory(reward: type[Reward], recipe: Recipe, size: Sizes | None = None) -> MemoryNeed:
    """Estimate the peak GPU memory of a reward's scorer. `size` gives the actual size of the vision-language model."""
    parameters = size.semantics_parameters if size and reward is PromptFollowing else reward.parameters
    weights = parameters * reward.parameter_bytes
    return _need(weights, 0.0, reward.activation_bytes(recipe), weights, on_gpu=True)


def motion_memory(recipe: Recipe) -> MemoryNeed:
    """Return the `reward_memory` of the motion reward."""
    return reward_memory(OpticalFlow, recipe)


def semantics_memory(recipe: Recipe, size: Sizes) -> MemoryNeed:
    """Return the `reward_memory` of the prompt reward."""
    return reward_memory(PromptFollowing, recipe, size)


def adapter_bytes(recipe: Recipe, size: Sizes) -> int:
    """Return the bytes that one person's adapter occupies during sampling, summed over all expert transformers."""
    return int(len(size.model.experts) * _adapter_parameters(recipe, size) * _BYTES[recipe.backbone.dtype])


def distillation_bytes(recipe: Recipe, size: Sizes) -> int:
    """Return the bytes of fast mode's LoRA, summed over all expert transformers; 0 if the recipe has none."""
    parameters = len(size.model.experts) * size.distillation_parameters if recipe.fast.lora else 0
    return int(parameters * _BYTES[recipe.backbone.dtype])


def _need(
    weights: float,
    adapters: float,
    activations: float,
    loading: float,
    offloaded: float = 0.0,
    streamed: float = 0.0,
    *,
    on_gpu: bool,
) -> MemoryNeed:
    """Convert bytes to a MemoryNeed. The host holds `loading` at first, and later `offloaded` and `streamed`."""
    offloaded += streamed
    host = max(loading, offloaded)
    weights, adapters, activations, host = (part * _MARGIN / GIB for part in (weights, adapters, activations, host))
    overhead = CUDA_OVERHEAD_GIB * on_gpu
    return MemoryNeed(
        weights, adapters, activations, overhead, host + PROCESS_HOST_GIB, offloaded / GIB, streamed / GIB
    )


def _adapter_parameters(recipe: Recipe, size: Sizes) -> float:
    attention = size.model.projections(size.transformer) * 2 * size.width * recipe.lora.rank
    return attention * (_FEED_FORWARD_ADAPTERS if recipe.lora.layers == "all" else 1)


def transformer_bytes(recipe: Recipe, size: Sizes) -> float:
    """Return the bytes of one transformer's weights, including those that are streamed."""
    in_8_bits = size.model.in_8_bits if recipe.backbone.storage_dtype else 0.0
    return size.parameters.transformer * (in_8_bits + (1 - in_8_bits) * _BYTES[recipe.backbone.dtype])


def streamed_bytes(recipe: Recipe, size: Sizes, *, trains: bool) -> float:
    """Return the bytes of one transformer that a trainer, or else a generator, copies to the GPU in each pass."""
    return min(recipe.memory._streamed_share(trains=trains), size.model.streamable) * transformer_bytes(recipe, size)


def _block_bytes(recipe: Recipe, size: Sizes) -> float:
    return size.parameters.transformer / size.blocks * _BYTES[recipe.backbone.dtype]


def _float8_source_bytes(recipe: Recipe, size: Sizes) -> float:
    """Return how much larger one transformer is in host memory before it is converted to float8."""
    return size.parameters.transformer * _BYTES[recipe.backbone.dtype] - transformer_bytes(recipe, size)


def _pipeline_bytes(recipe: Recipe, size: Sizes) -> tuple[float, float, float, float]:
    """Return a sampling pipeline's memory in bytes.

    Returns:
        (GPU weights, extra GPU memory to encode a prompt, host memory while loading, streamed weights)
    """
    experts = len(size.model.experts)
    text = text_encoder_bytes(recipe, size)
    video = experts * transformer_bytes(recipe, size) + vae_bytes(recipe, size)
    host = video + text + experts * _float8_source_bytes(recipe, size)
    if streamed := experts * streamed_bytes(recipe, size, trains=False):
        video += _block_bytes(recipe, size) - streamed  # The block's bytes are the allowance for the copies in use.
    if recipe.memory.offload_text_encoder:
        return video, _LARGEST_TEXT_LAYER * text, host, streamed
    return video + text, 0.0, host, streamed


def _activation_unit(recipe: Recipe, size: Sizes, frames: int = 0) -> float:
    """Return the factor that converts a `MemoryProfile` coefficient into the activation bytes of one clip.

    factor = tokens * hidden size * bytes per value / 2, because the coefficients assume 2-byte values.
    """
    return sum(size.tokens(recipe, frames)) * size.width * _BYTES[recipe.backbone.dtype] / 2


def _forward_bytes(recipe: Recipe, size: Sizes, *, has_first_frame: bool) -> float:
    profile = size.model.memory_profile(size.transformer)
    return (profile.forward + has_first_frame * profile.given_frame) * _activation_unit(recipe, size)


def _steering_bytes(recipe: Recipe, size: Sizes) -> tuple[float, float]:
    """Return the bytes of steering's activations on the GPU and in host memory."""
    face = _face_bytes(recipe, size)
    return (_OFFLOADED_FACE * face, face) if recipe.memory.offload_activations else (face, 0.0)


def _vae_item_bytes(dtype: str, size: Sizes) -> int:
    dtypes = size.model.dtypes(dtype)
    return _BYTES[dtypes.get("vae", dtypes["default"])]


def text_encoder_bytes(recipe: Recipe, size: Sizes) -> float:
    """Return the bytes of the text encoders' weights."""
    return size.parameters.text * _BYTES[recipe.backbone.dtype]


def vae_bytes(recipe: Recipe, size: Sizes) -> float:
    """Return the bytes of the VAE's weights."""
    return size.parameters.vae * _vae_item_bytes(recipe.backbone.dtype, size)


def _vae_scale(recipe: Recipe, size: Sizes) -> float:
    """Return the VAE's bytes per value in this recipe, divided by its bytes per value in a bfloat16 recipe.

    The memory profiles were measured with bfloat16 recipes, so this factor scales their VAE activations.
    """
    return _vae_item_bytes(recipe.backbone.dtype, size) / _vae_item_bytes("bfloat16", size)


def _decoding_bytes(recipe: Recipe, size: Sizes) -> float:
    """Return the VAE's peak activation bytes for decoding or encoding one clip, a few frames at a time."""
    profile = size.model.memory_profile(size.transformer)
    pixels = recipe.sampling.height * recipe.sampling.width
    tiled = recipe.backbone.tile_vae or profile.always_tiled
    network = profile.decoding * _vae_scale(recipe, size) * (min(pixels, profile.tile_pixels) if tiled else pixels)
    clip = recipe.sampling.frames * pixels
    return max(network + _CLIP_BYTES * clip, _JOINED_TILES_BYTES * clip)


def _still_bytes(recipe: Recipe, size: Sizes) -> float:
    """Return the activation bytes for decoding one of SFT's stills, which is a single frame that is always tiled."""
    profile = size.model.memory_profile(size.transformer)
    pixels = recipe.sampling.height * recipe.sampling.width
    network = profile.decoding * _vae_scale(recipe, size) * min(pixels, profile.tile_pixels)
    return network + _JOINED_TILES_BYTES * pixels


def _face_bytes(recipe: Recipe, size: Sizes) -> float:
    """Return the activation bytes for decoding a face region of the maximum size with gradients enabled.

    The region may cover one frame or be spread over several frames. The result is for the more expensive case.
    """
    profile = size.model.memory_profile(size.transformer)
    pixels = recipe.sampling.height * recipe.sampling.width
    close_up = profile.first_frame_gradient * min(FACE_PIXELS, pixels)
    several_frames = profile.frames_gradient * min(FACE_PIXELS, recipe.sampling.frames * pixels)
    return max(close_up, several_frames) * _vae_scale(recipe, size)
