"""Runs and times the parts of the `magicid rehearse` benchmark in this process.

On a GPU, the full model runs. On a CPU, one transformer block of each kind runs on a small clip, and the time is
extrapolated to the full size in proportion to the FLOPs.
"""

from __future__ import annotations

import resource
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Literal

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F
from torch.profiler import ProfilerActivity, profile
from torch.utils.flop_counter import FlopCounterMode, conv_flop_count

from magicid import video_models
from magicid.errors import BackboneError, StorageError
from magicid.models.out_of_memory import is_out_of_memory
from magicid.operations.planning import _memory
from magicid.operations.planning._memory import GIB
from magicid.operations.planning._streaming_time import ForwardPasses, streamed_gb
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.rehearsal_rows import Row
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe
from magicid.rewards import largest_face_px, registry
from magicid.rewards.head_colours import HeadColours
from magicid.rewards.likeness import FaceNetwork, Likeness
from magicid.training import lora
from magicid.training.engine import Engine
from magicid.training.engines import create_engine
from magicid.training.hpo import optimize
from magicid.training.losses.base import TrainingContext
from magicid.training.losses.registry import decodes_faces
from magicid.training.objective import RoundData, build_objective
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import PairTensors, first_frames
from magicid.training.sft import train_sft
from magicid.utils.devices import device_name

_CPU_FLOPS = 2e12  # per part: half a minute on two cores
_VAE_FLOPS = 6e7  # roughly, to encode and decode one pixel of a frame; only used to size the CPU's clip
_COPIED_MATRICES, _COPIED_SHAPE = 20, (5120, 5120)  # 1 GB of Wan 14B's attention weights, beyond any CPU's cache
_SDPA = "aten::_scaled_dot_product_"
# ArcFace's five landmarks, as fractions of the side of its crop.
_LANDMARKS = np.array([[38.3, 51.7], [73.5, 51.5], [56.0, 71.7], [41.5, 92.4], [70.7, 92.2]]) / 112

Call = Callable[[int], tuple[float, float]]
"""Runs a part on the given number of latent frames, and returns its seconds and FLOPs."""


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
        prepare = _PARTS[part]
        if _decodes_faces(part, recipe):
            recogniser, warning = _load_recogniser(recipe, device)
            prepare = partial(_hpo, recogniser=recogniser)
            row = replace(row, warning=warning)
        call, frames = prepare(reduced_costs, device)
        profiler = profile(activities=[ProfilerActivity.CPU])
        if on_gpu:
            with profiler:  # This short call loads the kernels. The profiler would slow down the timed one.
                call(2)
            _other_models = torch.empty(other_models_bytes(part, full_costs), dtype=torch.uint8, device=device)
            torch.cuda.reset_peak_memory_stats()
            seconds, flops = call(frames)
            row = replace(row, copied_gb=_copied_gb(part, full_costs))
        else:
            with profiler:
                seconds, flops = call(frames)
    except Exception as error:
        is_host_full = isinstance(error, MemoryError) or "DefaultCPUAllocator" in str(error)
        if not (is_host_full or is_out_of_memory(error)):
            raise
        detail = str(error).partition("\n")[0]
        return replace(row, problem=f"out of memory: {detail}", peak_gib=_peak_gib(on_gpu))
    names = {event.name for event in profiler.events() or () if event.name.startswith(_SDPA)}
    return replace(
        row,
        seconds=seconds * _part_flops(part, full_costs) / _part_flops(part, reduced_costs),
        measured_s=seconds,
        tflops=flops / seconds / 1e12,
        peak_gib=_peak_gib(on_gpu),
        attention=tuple(sorted(name.removeprefix(_SDPA) for name in names if "backward" not in name)),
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
        held_gib = generator.weights + generator.adapters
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


def _transformer(costs: Costs, device: torch.device) -> tuple[Call, int]:
    """Return a function that times one transformer forward pass, and the clip's number of latent frames."""
    backbone = RandomBackbone(costs.recipe, costs.sizes, parts=("transformer",), device=device, only_clips=True)
    text = random_text(costs, device)
    guidance = costs.recipe.sampling.guidance_scale

    def call(frames: int) -> tuple[float, float]:
        latents = torch.randn(1, *_shape(backbone, frames), device=device)
        sigma = torch.full((1,), 0.5, device=device)

        def forward() -> None:
            with torch.no_grad():
                backbone.predict_velocity(latents, sigma, text, guidance)

        return time_call(forward, device), costs.forward().total

    return call, backbone.latent_shape()[1]


def _vae(costs: Costs, device: torch.device) -> tuple[Call, int]:
    """Return a function that times the VAE's encoding and decoding of one clip, and its number of latent frames."""
    backbone = RandomBackbone(costs.recipe, costs.sizes, parts=("vae",), device=device)
    sampling = costs.recipe.sampling
    step = costs.sizes.temporal

    def call(frames: int) -> tuple[float, float]:
        clip = np.zeros((1, (frames - 1) * step + 1, sampling.height, sampling.width, 3), np.uint8)
        with FlopCounterMode(display=False, custom_mapping={torch.ops.aten.mkldnn_convolution: _onednn}) as counter:
            seconds = time_call(lambda: backbone.decode(backbone.encode_video(clip)), device)
        return seconds, float(counter.get_total_flops())

    return call, backbone.latent_shape()[1]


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
    """Time plain copies from pageable host memory. The median leaves out a slow first round."""
    matrices = [torch.ones(_COPIED_SHAPE, dtype=torch.bfloat16) for _ in range(_COPIED_MATRICES)]
    target = torch.empty_like(matrices[0], device=device)  # A GPU's allocator reuses one block for such copies too.

    def copy_all() -> None:
        for matrix in matrices:
            target.copy_(matrix)

    seconds = statistics.median(time_call(copy_all, device) for _ in range(3))
    gb = sum(matrix.nbytes for matrix in matrices) / 1e9
    name = (recipe.name, recipe.content_sha256)
    return Row("copy", name, describe_device(device), seconds=seconds, measured_s=seconds, copied_gb=gb)


def _sft(costs: Costs, device: torch.device) -> tuple[Call, int]:
    """Return a function that runs and times one SFT step, and the clip's number of latent frames."""
    backbone, engine = _trainer(costs, device)
    recipe = costs.recipe
    text = random_text(costs, torch.device("cpu"))
    settings = recipe.sft.model_copy(update={"steps": 1})

    def call(frames: int) -> tuple[float, float]:
        clip = first_frames(torch.randn(_shape(backbone, frames)), settings.frames, backbone.model.frame_step)
        masks = {"photo": torch.rand(clip.shape[-2:])} if settings.masked else None
        done = train_sft(
            engine,
            backbone,
            {"photo": clip},
            {"photo": text},
            settings,
            recipe.trainer,
            masks=masks,
            skip_checkpointing=recipe.sft_skips_checkpointing,
        )
        return 1 / done.history[-1]["steps_per_second"], _part_flops("sft", costs)

    return call, _training_latent_frames(costs)


def _onednn(clip: list[int], weight: list[int], *rest: object, out_shape: list[int], **named: object) -> int:
    """Return the FLOPs of a oneDNN convolution, which torch's FLOP counter does not know."""
    return conv_flop_count(clip, weight, out_shape)


@dataclass(frozen=True)
class _RandomPairs:
    """One batch of random preference pairs."""

    costs: Costs
    shape: tuple[int, ...]

    @property
    def kinds(self) -> dict[str, str]:
        """The kind of each pair, by its id."""
        return {f"pair {number}": "P_dy" for number in range(self.costs.recipe.hpo.batch_size)}

    @property
    def sha256(self) -> str:
        """An empty string. Training uses this hash only when it resumes, which a benchmark never does."""
        return ""

    def __getitem__(self, pair_id: str) -> PairTensors:
        """Return a pair of random latents."""
        winner = torch.randn(self.shape)
        loser = torch.randn(self.shape)
        return PairTensors(pair_id, "P_dy", winner, loser, random_text(self.costs, torch.device("cpu")))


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


def _load_recogniser(recipe: Recipe, device: torch.device) -> tuple[FaceNetwork | None, str]:
    """Return the job's face recogniser, or None and a warning if its files or packages are missing."""
    try:
        from magicid.models.locations import resolve
        from magicid.rewards.recogniser import Recogniser

        return Recogniser.from_pretrained(resolve(recipe.rewards.identity), device), ""
    except (ImportError, BackboneError, StorageError) as error:
        return None, f"a stand-in replaced the face recogniser ({error}); repeat `--part hpo` once it is available"


def largest_face(recipe: Recipe, spatial: int, frames: int) -> np.ndarray:
    """Return the landmarks (frames, 5, 2) of the largest face that is still decoded through so many frames."""
    size = np.array([recipe.sampling.width, recipe.sampling.height])
    side = largest_face_px(frames, spatial) - 2 if frames > 1 else size.max()
    return np.stack([(_LANDMARKS - 0.5) * side + size / 2] * frames).astype(np.float32)


def _round_data(
    costs: Costs, shape: tuple[int, ...], load_face: Callable[[], tuple[Likeness, Tensor]], face_frames: int
) -> RoundData:
    """Return random pairs, and a random clip whose face makes the loss decode `face_frames` frames."""
    landmarks = largest_face(costs.recipe, costs.sizes.spatial, face_frames)
    landmarks[: -costs.sizes.temporal] = np.nan
    clip = OwnClip("clip", torch.randn(shape), random_text(costs, torch.device("cpu")), landmarks)
    return RoundData(
        _RandomPairs(costs, shape),
        {"clip": clip},
        costs.sizes.temporal,
        load_face,
        motion_weight=1.0,
        neutral_text=clip.text,
        load_head_colours=HeadColours.plain_grey,
    )


def _hpo(costs: Costs, device: torch.device, recogniser: FaceNetwork | None = None) -> tuple[Call, int]:
    """Return a function that runs and times one HPO step, and the clip's number of latent frames."""
    backbone, engine = _trainer(costs, device)
    recipe = costs.recipe
    settings = recipe.hpo.model_copy(update={"steps": 1, "validate_every": 0})

    @cache
    def load_face() -> tuple[Likeness, Tensor]:
        network = recogniser or _RandomRecogniser()
        crop = network.align(torch.zeros(1, 3, 16, 16, device=device), (16 * _LANDMARKS[None]).astype(np.float32))
        autoencoder = RandomBackbone(recipe, costs.sizes, parts=("vae",), device=device)
        return Likeness(autoencoder, network), F.normalize(torch.ones(network.embed_crops(crop).shape))[0]

    def call(frames: int) -> tuple[float, float]:
        context = TrainingContext(engine, backbone, settings, recipe.trainer, recipe.sampling.guidance_scale)
        # Either a close-up in the first frame or a smaller face in several frames needs the most GPU memory.
        several = min(costs.sizes.temporal + 1, settings.face_frames or recipe.training_frames)
        for face_frames in [several] if device.type == "cpu" else [1, several]:
            objective = build_objective(context, _round_data(costs, _shape(backbone, frames), load_face, face_frames))
            done = optimize(context, objective, lora.initial_state(engine.shapes, 0))
        return 1 / done.history[-1]["steps_per_second"], _part_flops("hpo", costs)

    return call, _training_latent_frames(costs)


_PARTS: dict[str, Callable[[Costs, torch.device], tuple[Call, int]]] = {
    "transformer": _transformer,
    "vae": _vae,
    "sft": _sft,
    "hpo": _hpo,
}


# ---- helpers -----------------------------------------------------------------------------------------------------


def _trainer(costs: Costs, device: torch.device) -> tuple[RandomBackbone, Engine]:
    recipe = costs.recipe
    backbone = RandomBackbone(recipe, costs.sizes, parts=("transformer",), device=device)
    modules = backbone.lora_target_modules()
    # On a GPU, this is the job's own call. A CPU's figures are only extrapolated, and should need no DeepSpeed.
    kind: Literal["deepspeed", "torch"] = "torch" if device.type == "cpu" else "deepspeed"
    return backbone, create_engine(backbone.transformer, modules, recipe.lora, recipe.trainer, kind=kind, device=device)


def _training_latent_frames(costs: Costs) -> int:
    return (costs.recipe.training_frames - 1) // costs.sizes.temporal + 1


def random_text(costs: Costs, device: torch.device) -> dict[str, torch.Tensor]:
    backbone = costs.recipe.backbone
    model = video_models.get(backbone.kind)
    return model.random_text(costs.sizes.transformer, backbone.max_sequence_length, device)


def _shape(backbone: RandomBackbone, frames: int) -> tuple[int, int, int, int]:
    """Return the shape (channels, frames, height, width) of a clip's latents with `frames` latent frames."""
    channels, _, height, width = backbone.latent_shape()
    return channels, frames, height, width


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
