"""Counts the transformer passes of a fast video, and compares the endpoint's engine with plain diffusers.

    python -m benchmarks.bench_fast_mode [--rounds 15]

Both sides run the recipe wan-480p's shipped schedules on the same narrow Wan 2.1 with random weights, from the prompt
to the latents, with a person's LoRA and a stand-in for the distillation LoRA. The model is a tenth as wide as the
published one, and the ranks of the LoRAs are reduced in the same proportion. The sides alternate on one CPU thread, and
the result is the median ratio of their CPU times.

It says nothing about GPU speed or the quality of a real LoRA.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import diffusers
import safetensors.torch
import torch
from torch import Tensor

from magicid import recipe as recipes
from magicid.clips import distillation
from magicid.models.backbones import load_backbone
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.recipe import Quality, Recipe
from magicid.videos._generation.sampler import BatchSampler
from serve.api.schemas.video_request import CreateVideo
from serve.api.videos.model_limits import Limits
from serve.settings import ServeSettings
from tests.distillation import with_fast, write_stand_in
from tests.tiny_models import tiny_folder, tiny_recipe

PROMPT = "a man jumps"
SEED = 7
PERSON_RANK = 3
DISTILLATION_RANK = 6
NARROW = {"num_attention_heads": 4, "attention_head_dim": 128, "ffn_dim": 1382, "num_layers": 2}


def narrow_recipe(folder: Path) -> Recipe:
    """Write a narrow Wan 2.1 and a stand-in for its distillation LoRA, and return wan-480p for them."""
    model = tiny_folder("wan-480p", folder / "model")
    configuration = diffusers.WanTransformer3DModel.load_config(model / "transformer")
    diffusers.WanTransformer3DModel.from_config(configuration, **NARROW).save_pretrained(model / "transformer")
    steps = recipes.load("wan-480p").sampling.steps
    recipe = tiny_recipe("wan-480p", model, sampling__height=192, sampling__width=320, sampling__steps=steps)
    return with_fast(recipe, folder / "distillation", rank=DISTILLATION_RANK)


class Engine:
    """The endpoint's request handling and sampler. `passes` counts the clips that have entered the transformer."""

    def __init__(self, recipe: Recipe, person: Path) -> None:
        backbone = load_backbone(recipe, only_clips=True)
        transformer = backbone.transformer
        self.limits = Limits(recipe, ServeSettings())
        self.passes = 0
        self.sampler = BatchSampler(backbone, max_batch=1, distillation=distillation.load(recipe, transformer))
        self.person = LoraWeights.from_published(safetensors.torch.load_file(person), PERSON_RANK, transformer)
        transformer.register_forward_hook(self._count)

    def _count(self, module: torch.nn.Module, inputs: object, output: tuple[Tensor, ...]) -> None:
        self.passes += len(output[0])

    def generate(self, quality: Quality) -> Tensor:
        """Return the latents of one video."""
        self.passes = 0
        (request,) = self.limits.requests(
            CreateVideo.model_validate({"prompt": PROMPT, "seed": SEED, "quality": quality})
        )
        self.sampler.admit("video", request, self.person)
        while not (samples := self.sampler.step()):
            pass
        if samples[0].latents is None:
            raise SystemExit(str(samples[0].error))
        return samples[0].latents


def plain_diffusers(recipe: Recipe, person: Path, *, fused: bool) -> Callable[[], Tensor]:
    """Return a function that generates the same fast video with WanPipeline and its own LoRA loader."""
    pipeline = diffusers.WanPipeline.from_pretrained(recipe.backbone.path, dtype=torch.float32)
    pipeline.set_progress_bar_config(disable=True)
    scheduler = pipeline.scheduler = diffusers.FlowMatchEulerDiscreteScheduler(shift=5.0)
    scheduler.set_timesteps = partial(scheduler.set_timesteps, sigmas=[1, 0.75, 0.5, 0.25])  # The call takes none.
    for name, file in (("person", person), ("distillation", next(Path(recipe.fast.lora).glob("*.safetensors")))):
        pipeline.load_lora_weights(safetensors.torch.load_file(file), adapter_name=name)
    pipeline.set_adapters(["person", "distillation"])
    if fused:
        pipeline.fuse_lora()
        pipeline.unload_lora_weights()
    size = recipe.sampling
    return lambda: (
        pipeline(
            PROMPT,
            height=size.height,
            width=size.width,
            num_frames=size.frames,
            num_inference_steps=4,
            guidance_scale=1.0,
            max_sequence_length=recipe.backbone.max_sequence_length,
            generator=torch.Generator().manual_seed(SEED),
            output_type="latent",
        ).frames
    )


def cpu_seconds(work: Callable[[], object]) -> float:
    """Return the CPU time that a call takes."""
    started = time.process_time()
    work()
    return time.process_time() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    rounds = parser.parse_args().rounds
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        recipe = narrow_recipe(Path(folder))
        (person,) = write_stand_in(recipe, Path(folder) / "person", seed=1, rank=PERSON_RANK)
        engine = Engine(recipe, person)
        qualities: tuple[Quality, ...] = ("standard", "fast")
        for quality in qualities:
            latents = engine.generate(quality)
            print(f"transformer passes of a {quality} video: {engine.passes}")
        for name, fused in (("diffusers", False), ("diffusers with fused LoRAs", True)):
            plain = plain_diffusers(recipe, person, fused=fused)
            difference = float((plain() - latents).abs().max())
            ratios = [cpu_seconds(partial(engine.generate, "fast")) / cpu_seconds(plain) for _ in range(rounds)]
            low, median, high = statistics.quantiles(ratios, n=4)
            print(
                f"engine / {name}: CPU time {median:.2f} (quartiles {low:.2f} to {high:.2f}); largest difference "
                f"{difference:.0e} in latents with standard deviation {float(latents.std()):.1f}"
            )


if __name__ == "__main__":
    main()
