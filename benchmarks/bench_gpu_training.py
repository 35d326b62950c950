"""Times magicid's training steps beside diffusers with PEFT, for the same losses, without and with their compilation.

    PYTHONPATH=. python benchmarks/bench_gpu_training.py [--recipe NAME ...] [--step sft|clip|pair ...] [--gpu-gib 79]

The models have their full size and random weights. Each line of the output is one recipe and trainer, as JSON with the
median seconds of a warm step and the peak GiB:

    sft     masked SFT: a pass of the base model and one of the adapter, on photos of three sizes in turn
    clip    HPO's losses on a single clip: three frozen passes, the adapter's pass, and a decoded face
    pair    the same and a preference pair, whose reference errors are cached

magicid chooses its settings for `--gpu-gib`, as a job does. The baseline gets the fastest of diffusers' two choices
that fits such a GPU: no gradient checkpointing in SFT, and checkpointing of all blocks in HPO. Without a GPU, one block
of each kind runs on a tiny clip, which only shows that the script works.
"""

from __future__ import annotations

import argparse
import gc
import json
import statistics
from collections.abc import Callable, Sequence
from functools import partial

import torch
from trainers.plain_gpu import PlainTrainer

from magicid import recipe as recipes
from magicid.clips.framing import clip_size
from magicid.operations.planning import _fitting
from magicid.operations.planning._rehearsal_parts import describe_device, shrink_for_cpu, time_call
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.random_training import RandomTrainer, step_seconds
from magicid.operations.planning.sizes import published_sizes
from magicid.utils.devices import device_name

RECIPES = ("wan-480p-fast", "wan22-5b", "hunyuan-480p")
STEPS = ("sft", "clip", "pair")
PHOTOS = ((4032, 3024), (2000, 2000), (1080, 1920))  # a phone's portrait, a square and a video's frame, in pixels
FACE_FRAMES = 5
SFT_EPOCHS = 5  # The first two warm up.
DEVICE = torch.device(device_name())
Result = dict[str, float]


def photo_sizes(costs: Costs) -> list[tuple[int, int]]:
    sampling = costs.recipe.sampling
    return [clip_size(*photo, sampling.height, sampling.width, costs.sizes.model.pixel_step) for photo in PHOTOS]


def peak_gib() -> float:
    """Return the peak since the previous call."""
    if DEVICE.type != "cuda":
        return 0.0
    peak = torch.cuda.max_memory_allocated() / 2**30
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    return peak


def time_magicid(costs: Costs, steps: Sequence[str]) -> Result:
    trainer = RandomTrainer(costs, DEVICE)
    result: Result = {}
    if "sft" in steps:
        seconds = step_seconds(trainer.sft(SFT_EPOCHS * len(PHOTOS), photo_sizes(costs)))
        result |= {"sft_s": statistics.median(seconds[2 * len(PHOTOS) :]), "sft_gib": peak_gib()}
        result |= {"sft_first_s": seconds[0]}
    if {"clip", "pair"} & set(steps):
        first, *clips, pair = step_seconds(trainer.hpo(5, FACE_FRAMES, pair_every=4))
        result |= {"clip_s": statistics.median(clips), "pair_s": pair, "hpo_gib": peak_gib(), "hpo_first_s": first}
    return result | {"is_compiled": trainer.engine.blocks.is_compiled}


def time_plain(costs: Costs, steps: Sequence[str], *, is_compiled: bool) -> Result:
    trainer = PlainTrainer(costs, DEVICE, FACE_FRAMES, is_compiled=is_compiled)

    def timed(step: Callable[[], None]) -> float:
        return time_call(step, DEVICE)

    result: Result = {}
    if "sft" in steps:
        seconds = [timed(partial(trainer.sft_step, size)) for size in SFT_EPOCHS * photo_sizes(costs)]
        result |= {"sft_s": statistics.median(seconds[2 * len(PHOTOS) :]), "sft_gib": peak_gib()}
    if "clip" in steps:
        result |= {"clip_s": statistics.median([timed(trainer.clip_step) for _ in range(3)][1:])}
    if "pair" in steps:
        result |= {"pair_s": [timed(trainer.pair_step) for _ in range(2)][-1]}
    return result | {"hpo_gib": peak_gib()}


TRAINERS = {
    "magicid": time_magicid,
    "plain": partial(time_plain, is_compiled=False),
    "plain-compiled": partial(time_plain, is_compiled=True),
}


def fitted_costs(name: str, gpu_gib: float) -> Costs:
    recipe = recipes.load(name)
    sizes = published_sizes(recipe)
    if DEVICE.type == "cuda":
        return Costs(_fitting.require_fit(recipe, sizes, gpu_gib).recipe, sizes)
    return shrink_for_cpu("hpo", Costs(recipe.with_overrides({"backbone.max_sequence_length": 8}), sizes), 1e9)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--recipe", action="append")
    parser.add_argument("--step", action="append", choices=STEPS)
    parser.add_argument("--trainer", action="append", choices=TRAINERS)
    parser.add_argument("--gpu-gib", type=float, default=79)
    options = parser.parse_args()
    for name in options.recipe or RECIPES:
        for trainer in options.trainer or TRAINERS:
            peak_gib()
            torch.compiler.reset()
            result = TRAINERS[trainer](fitted_costs(name, options.gpu_gib), options.step or STEPS)
            rounded = {key: round(value, 3) for key, value in result.items()}
            print(json.dumps({"recipe": name, "trainer": trainer, "device": describe_device(DEVICE), **rounded}))


if __name__ == "__main__":
    main()
