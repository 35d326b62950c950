"""Runs and times the parts of the `magicid rehearse` benchmark in this process.

On a GPU, the full model runs. On a CPU, one transformer block of each kind runs on a small clip, and the time is
extrapolated to the full size in proportion to the FLOPs. A GPU's parts are timed warm, after any compilation.
"""

from __future__ import annotations

import gc
import re
import resource
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode, conv_flop_count

from magicid.errors import BackboneError, StorageError
from magicid.models.backbones.blocks import blocks_of
from magicid.models.backbones.compiling import BlockCompiler
from magicid.models.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.models.backbones.pinned_memory import PinnedMemory
from magicid.models.out_of_memory import is_out_of_memory
from magicid.operations.planning import _memory
from magicid.operations.planning._memory import GIB
from magicid.operations.planning._stages import CLIPS
from magicid.operations.planning._streaming_time import ForwardPasses, OffloadSeconds, streamed_gb
from magicid.operations.planning.compilation_obstacles import compilation_obstacle
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.random_training import RandomTrainer, random_text, step_seconds
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.rehearsal_rows import Row
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe
from magicid.rewards import registry
from magicid.rewards.likeness import FaceNetwork
from magicid.training.losses.registry import decodes_faces
from magicid.utils.devices import device_name

_CPU_FLOPS = 2e12  # per part: half a minute on two cores
_VAE_FLOPS = 6e7  # roughly, to encode and decode one pixel of a frame; only used to size the CPU's clip
_COPIED_MATRICES, _COPIED_SHAPE = 20, (5120, 5120)  # 1 GB of Wan 14B's attention weights, beyond any CPU's cache
_SDPA = "_scaled_dot_product_"
_WARM_SFT_STEPS = 2  # The first compiles, and the second still fills the allocator's cache.
_TIMED_FRAME_STEPS = 10
_DISTILLATION_RANK = 64  # that of the published LoRAs for Wan 14B


@dataclass(frozen=True)
class _Timing:
    """The measurement of one part at the size at which it ran. `Row` describes the attributes."""

    seconds: float
    tflops: float
    attention: tuple[str, ...] = ()
    is_compiled: bool = False
    uncompiled_s: float = 0.0
    own_clip_s: float = 0.0


def measure(part: str, recipe: Recipe) -> Row:
    """Benchmark one of `rehearsal.PARTS` in this process, and return its measurements.

    Running out of memory raises no error; it is reported in the result's `problem` field.

    Raises:
        MagicIDError: the machine has a GPU that torch cannot use, or the face recogniser does not run in torch.
    """
    if part == "mp4":
        return _mp4(recipe)
    device = torch.device(device_name())
    if part == "copy":
        return _copy(recipe, device)
    on_gpu = device.type != "cpu"
    sft = recipe.sft.model_copy(update={"pictures": 0.0})  # the more expensive kind of step is measured
    full_costs = Costs(recipe.model_copy(update={"sft": sft}), sizes(recipe))
    reduced_costs = full_costs if on_gpu else shrink_for_cpu(part, full_costs)
    row = Row(
        part,
        (recipe.name, recipe.content_sha256),
        describe_device(device),
        describe_reduction(reduced_costs, full_costs),
    )
    try:
        run = _PARTS[part]
        if _decodes_faces(part, recipe):
            recogniser, warning = _load_recogniser(recipe, device)
            run = partial(_hpo, recogniser=recogniser)
            row = replace(row, warning=warning)
        if on_gpu:
            gc.collect()  # An earlier part may have run in this process.
            torch.cuda.empty_cache()
            torch.cuda.reset_peak_memory_stats()
            _other_models = torch.empty(other_models_bytes(part, full_costs), dtype=torch.uint8, device=device)
            row = replace(row, copied_gb=_copied_gb(part, full_costs), offload_s=_offload_seconds(part, full_costs))
        timing = run(reduced_costs, device)
    except Exception as error:
        is_host_full = isinstance(error, MemoryError) or "DefaultCPUAllocator" in str(error)
        if not (is_host_full or is_out_of_memory(error)):
            raise
        detail = str(error).partition("\n")[0]
        return replace(row, problem=f"out of memory: {detail}", peak_gib=_peak_gib(on_gpu))
    to_full_size = _part_flops(part, full_costs) / _part_flops(part, reduced_costs)
    return replace(
        row,
        seconds=timing.seconds * to_full_size,
        measured_s=timing.seconds,
        tflops=timing.tflops,
        peak_gib=_peak_gib(on_gpu),
        attention=timing.attention,
        is_compiled=timing.is_compiled,
        uncompiled_s=timing.uncompiled_s * to_full_size,
        own_clip_s=timing.own_clip_s,
    )


def other_models_bytes(part: str, costs: Costs) -> int:
    """Return the GPU memory of the models that the job's process holds, but that this part does not run.

    These are the VAE or the transformer, a second expert, the text encoders unless they are offloaded, the face
    recogniser, and the scorers that share the generator's GPU. They are idle, so one tensor can stand in for them.
    """
    recipe = costs.recipe
    size = costs.sizes
    transformer = _memory.transformer_bytes(recipe, size)
    vae = _memory.vae_bytes(recipe, size)
    if part in ("sft", "hpo"):
        held_gib = _memory.training_memory(recipe, size).weights
        built = transformer - _memory.streamed_bytes(recipe, size, trains=True)
        built += vae if _decodes_faces(part, recipe) else 0
    else:
        generator = _memory.sampling_memory(recipe, size)
        share = recipe.resources.generator.gpus
        held_gib = generator.weights + (generator.adapters if part == "vae" else 0)
        built = vae if part == "vae" else transformer - _memory.streamed_bytes(recipe, size, trains=False)
        for reward in registry.needed(recipe):
            share += reward.pool(recipe).gpus
            if reward.pool(recipe).gpus and round(share, 4) <= 1:
                held_gib += _memory.reward_memory(reward, recipe, size).weights
    return max(0, int(held_gib * GIB - built))


def _decodes_faces(part: str, recipe: Recipe) -> bool:
    return part == "hpo" and decodes_faces(recipe.hpo)


def _part_flops(part: str, costs: Costs) -> float:
    """Return the FLOPs of one benchmark part. For the VAE, the value is only a rough, proportional estimate."""
    if part == "transformer":
        return costs.forward().total
    if part == "sft":
        return costs.sft_step()
    if part == "hpo":
        return costs.hpo_step() + costs.recipe.hpo.batch_size * costs.reference_errors()
    return _VAE_FLOPS * costs.pixels()


def _copied_gb(part: str, costs: Costs) -> float:
    """Return the 10^9 bytes of streamed weights that one benchmark part copies."""
    if part == "vae":
        return 0.0
    passes = _part_flops(part, ForwardPasses(costs.recipe, costs.sizes))
    return passes * streamed_gb(costs.recipe, costs.sizes, trains=part != "transformer")


def _offload_seconds(part: str, costs: Costs) -> float:
    """Return the seconds that a plan assumes for the offloaded activations of one benchmark part."""
    return _part_flops(part, OffloadSeconds(costs.recipe, costs.sizes)) if part in ("sft", "hpo") else 0.0


def shrink_for_cpu(part: str, full_costs: Costs, most_flops: float = _CPU_FLOPS) -> Costs:
    """Return a float32 version of the model and clip, shrunk until this part takes at most `most_flops`."""
    recipe = full_costs.recipe
    backbone = recipe.backbone.model_copy(update={"dtype": "float32"})
    trainer = recipe.trainer.model_copy(update={"precision": "float32"})
    recipe = recipe.model_copy(update={"backbone": backbone, "trainer": trainer})
    costs = Costs(recipe, full_costs.sizes)
    if _part_flops(part, costs) <= most_flops:
        return costs
    if part != "vae":
        costs = costs._with_one_block_of_each_kind()
    sampling = recipe.sampling
    shapes = [(frames, 1.0) for frames in range(sampling.frames, 5, -4)] + [(5, side / 8) for side in range(8, 0, -1)]
    for frames, side in shapes:
        height, width = (max(32, int(side * length) // 16 * 16) for length in (sampling.height, sampling.width))
        costs = costs._with_sampling({"frames": frames, "height": height, "width": width})
        if _part_flops(part, costs) <= most_flops:
            break
    return costs


def describe_reduction(reduced_costs: Costs, full_costs: Costs) -> str:
    """Describe how the model and clip were shrunk for a CPU, such as "num_layers 1 of 30".

    Return "" if they were not.
    """
    compared = [
        (key, reduced_costs.sizes.transformer[key], full_costs.sizes.transformer[key])
        for key in full_costs.sizes.model.blocks
    ]
    compared.append(("", _format_clip(reduced_costs.recipe), _format_clip(full_costs.recipe)))
    return ", ".join(f"{name} {reduced} of {full}".strip() for name, reduced, full in compared if reduced != full)


def _format_clip(recipe: Recipe) -> str:
    return f"{recipe.sampling.frames} x {recipe.sampling.height} x {recipe.sampling.width}"


# ---- the parts ---------------------------------------------------------------------------------------------------


def _transformer(costs: Costs, device: torch.device) -> _Timing:
    """Time one forward pass over a clip with the job's LoRAs: uncompiled, and then compiled if a job may compile it."""
    recipe = costs.recipe
    backbone = RandomBackbone(
        recipe, costs.sizes, parts=("transformer",), device=device, only_clips=True, compiler=None
    )
    _load_random_loras(backbone)
    attention = _attention_kernels(backbone, costs)
    forward = partial(_forward_pass, backbone, costs, backbone.latent_shape())
    seconds = uncompiled_s = forward()
    compiler = BlockCompiler()
    is_wanted = device.type == "cuda" if recipe.backbone.compile is None else recipe.backbone.compile
    if is_compiled := is_wanted and not compilation_obstacle(recipe, CLIPS):
        backbone.compile_blocks(compiler)
        forward()
        seconds = forward()
    tflops = costs.forward().total / seconds / 1e12
    return _Timing(seconds, tflops, attention, is_compiled and compiler.is_active, uncompiled_s)


def _load_random_loras(backbone: RandomBackbone) -> None:
    """Load an adapter, and also activate a distillation LoRA if the job makes fast clips."""
    recipe = backbone.recipe
    transformer = backbone.transformer
    layers = {name: layer for name, layer in transformer.named_modules() if isinstance(layer, nn.Linear)}

    def random_lora(names: list[str], rank: int) -> dict[str, Tensor]:
        state = {f"{name}.lora_A.weight": torch.randn(rank, layers[name].in_features) / 100 for name in names}
        state |= {f"{name}.lora_B.weight": torch.randn(layers[name].out_features, rank) / 100 for name in names}
        return backbone.lora_state_dict(state)

    if recipe.makes_fast_clips:
        in_blocks = {layer for block in blocks_of(transformer) for layer in block.modules()}
        state = random_lora([name for name, layer in layers.items() if layer in in_blocks], _DISTILLATION_RANK)
        lora = LoraWeights.from_published(state, _DISTILLATION_RANK, transformer)
        MixedLora(transformer, ".*").set_rows([[lora]])
    adapted = [name for name in layers if re.fullmatch(backbone.lora_target_modules(), name)]
    backbone.load_adapter(random_lora(adapted, recipe.lora.rank))


def _forward_pass(backbone: RandomBackbone, costs: Costs, shape: tuple[int, ...]) -> float:
    """Return the seconds of a pass without gradients over latents of the shape (C, F, H, W)."""
    device = backbone.device
    inputs = torch.randn(1, *shape, device=device), torch.full((1,), 0.5, device=device), random_text(costs, device)
    with torch.no_grad():
        return time_call(lambda: backbone.predict_velocity(*inputs, costs.recipe.sampling.guidance_scale), device)


def _attention_kernels(backbone: RandomBackbone, costs: Costs) -> tuple[str, ...]:
    """Return the attention kernels of an uncompiled pass over one frame, which also loads the other kernels."""
    channels, _, height, width = backbone.latent_shape()
    with _OperatorNames() as operators:
        _forward_pass(backbone, costs, (channels, 1, height, width))
    return tuple(sorted(name.removeprefix(_SDPA) for name in operators.names if name.startswith(_SDPA)))


class _OperatorNames(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.names: set[str] = set()

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.names.add(operator.overloadpacket.__name__)
        return operator(*args, **(kwargs or {}))


def _vae(costs: Costs, device: torch.device) -> _Timing:
    """Time the VAE's encoding and decoding of one clip."""
    backbone = RandomBackbone(costs.recipe, costs.sizes, parts=("vae",), device=device)
    sampling = costs.recipe.sampling
    clip = np.zeros((1, sampling.frames, sampling.height, sampling.width, 3), np.uint8)
    round_trip = partial(time_call, lambda: backbone.decode(backbone.encode_video(clip)), device)
    with FlopCounterMode(display=False, custom_mapping={torch.ops.aten.mkldnn_convolution: _onednn}) as counter:
        seconds = round_trip()
    if device.type != "cpu":  # Counting slows a GPU down.
        seconds = round_trip()
    return _Timing(seconds, counter.get_total_flops() / seconds / 1e12)


def _mp4(recipe: Recipe) -> Row:
    """Time the encoder on a pan over a smooth random picture. Pure noise would take much longer than real frames."""
    from magicid.clips.mp4 import encode_mp4, pan_photo  # the other parts run without PyAV and OpenCV

    sampling = recipe.sampling
    picture = np.random.default_rng(0).integers(0, 256, (64, 64, 3), np.uint8)
    frames = pan_photo(picture, sampling.frames, sampling.height, sampling.width, seed=0)
    seconds = time_call(lambda: encode_mp4(frames, sampling.fps), torch.device("cpu"))
    name = (recipe.name, recipe.content_sha256)
    return Row("mp4", name, "one CPU core", seconds=seconds, measured_s=seconds, peak_gib=_peak_gib(on_gpu=False))


def _copy(recipe: Recipe, device: torch.device) -> Row:
    """Time copies from host memory, which is pinned like streamed weights. The median leaves out a slow first round."""
    original = torch.ones(_COPIED_SHAPE, dtype=torch.bfloat16)
    memory = PinnedMemory(_COPIED_MATRICES * original.nbytes, device)
    matrices = [memory.copy_of(original) for _ in range(_COPIED_MATRICES)]
    target = torch.empty_like(matrices[0], device=device)  # A GPU's allocator reuses one block for such copies too.

    def copy_all() -> None:
        for matrix in matrices:
            target.copy_(matrix, non_blocking=True)

    seconds = statistics.median(time_call(copy_all, device) for _ in range(3))
    gb = sum(matrix.nbytes for matrix in matrices) / 1e9
    name = (recipe.name, recipe.content_sha256)
    return Row("copy", name, describe_device(device), seconds=seconds, measured_s=seconds, copied_gb=gb)


def _sft(costs: Costs, device: torch.device) -> _Timing:
    """Time an SFT step."""
    trainer = RandomTrainer(costs, device)
    attention = _attention_kernels(trainer.backbone, costs)
    if device.type == "cpu":
        seconds = step_seconds(trainer.sft(1))[0]
    elif costs.recipe.sft.trained_frames == 1:
        seconds = statistics.median(step_seconds(trainer.sft(_WARM_SFT_STEPS + _TIMED_FRAME_STEPS))[_WARM_SFT_STEPS:])
    else:
        seconds = step_seconds(trainer.sft(2))[-1]
    return _Timing(seconds, costs.sft_step() / seconds / 1e12, attention, trainer.engine.blocks.is_compiled)


def _onednn(clip: list[int], weight: list[int], *rest: object, out_shape: list[int], **named: object) -> int:
    """Return the FLOPs of a oneDNN convolution, which torch's FLOP counter does not know."""
    return conv_flop_count(clip, weight, out_shape)


def _load_recogniser(recipe: Recipe, device: torch.device) -> tuple[FaceNetwork | None, str]:
    """Return the job's face recogniser, or None and a warning if its files or packages are missing."""
    try:
        from magicid.models.locations import resolve
        from magicid.rewards.recogniser import Recogniser

        return Recogniser.from_pretrained(resolve(recipe.rewards.identity), device), ""
    except (ImportError, BackboneError, StorageError) as error:
        return None, f"a stand-in replaced the face recogniser ({error}); repeat `--part hpo` once it is available"


def _hpo(costs: Costs, device: torch.device, recogniser: FaceNetwork | None = None) -> _Timing:
    """Time an HPO step on new pairs. On a GPU, the speed also counts the job's steps without pairs."""
    trainer = RandomTrainer(costs, device, recogniser)
    attention = _attention_kernels(trainer.backbone, costs)
    hpo = costs.recipe.hpo
    on_gpu = device.type != "cpu"
    has_own_clip_steps = on_gpu and hpo.trains_on_own_clips and hpo.pair_every > 1
    # Either a close-up in the first frame or a smaller face in several frames needs the most GPU memory.
    if on_gpu:
        trainer.hpo(1, face_frames=1)
    several = min(costs.sizes.temporal + 1, hpo.face_frames or costs.recipe.training_frames)
    seconds, *later = step_seconds(trainer.hpo(3 if has_own_clip_steps else 1, several, pair_every=3))
    own_clip_s = statistics.median(later or [0.0])
    further_steps = hpo.pair_every - 1 if later else 0
    flops = _part_flops("hpo", costs) + further_steps * costs.own_clip_loss()
    tflops = flops / (seconds + further_steps * own_clip_s) / 1e12
    return _Timing(seconds, tflops, attention, trainer.engine.blocks.is_compiled, own_clip_s=own_clip_s)


_PARTS: dict[str, Callable[[Costs, torch.device], _Timing]] = {
    "transformer": _transformer,
    "vae": _vae,
    "sft": _sft,
    "hpo": _hpo,
}


# ---- helpers -----------------------------------------------------------------------------------------------------


def time_call(call: Callable[[], object], device: torch.device) -> float:
    began = time.perf_counter()
    call()
    if device.type == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter() - began


def describe_device(device: torch.device) -> str:
    if device.type == "cuda":
        return torch.cuda.get_device_name()
    return f"CPU, {torch.get_num_threads()} threads"


def _peak_gib(on_gpu: bool) -> float:
    if on_gpu:
        return torch.cuda.max_memory_allocated() / GIB
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes / GIB
