"""Distils the demo's video model into a LoRA for fast mode, which takes four steps without guidance.

The teacher is the recipe `demo` in standard mode, with eight guided steps. The student learns to reach in one step the
point that the teacher reaches in two (progressive distillation, Salimans and Ho, 2022).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, get_peft_model_state_dict
from safetensors.torch import load_file, save_file
from torch import Tensor

from magicid import recipe
from magicid.clips import distillation
from magicid.clips.prompts import for_class, load_prompts
from magicid.models.backbones import load_backbone
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.world import language
from magicid.world.training.loop import train_loop, warmup_cosine, written_whole

STEPS = 400
_FILE = "four_steps.safetensors"
_RANK = 8
_TEST_CLIPS = 16
_FIRST_SEED = 500_000  # The evaluation's seeds are far below it.


def train(out: Path, work: Path, device: str, steps: int) -> dict[str, Any]:
    """Train a LoRA for the pipeline in the folder `demo_video` beside `out`, and save it to `out`.

    Each step uses one of the teacher's clips at all four noise levels. Training always runs on the CPU, whatever
    `device` is. See `magicid.world.build.Train` for the other arguments.

    Raises:
        BackboneError: The part `demo_video` has not been built beside `out`.
    """
    settings = _settings(out)
    teacher = load_backbone(settings, parts=("transformer", "text"))
    prompts = _prompts(settings, held_out=False)
    texts = [teacher.encode_prompts([prompt]) for prompt in prompts]
    paths = _teacher_paths(teacher, texts, math.ceil(steps / len(texts)), work)
    scheduler = teacher.start_clip(texts[0], seed=0).scheduler
    levels = scheduler.sigmas[::2]

    transformer = teacher.transformer.requires_grad_(False)
    torch.manual_seed(0)
    transformer.add_adapter(LoraConfig(r=_RANK, lora_alpha=_RANK, target_modules=teacher.lora_target_modules()))
    trained = [parameter for parameter in transformer.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=2e-3, weight_decay=0)

    def step(number: int, rng: np.random.Generator) -> dict[str, Tensor]:
        row = number % len(texts)
        path = paths[row, number // len(texts)]
        target = path.diff(dim=0) / levels.diff().view(-1, 1, 1, 1, 1)
        text = {name: torch.cat([tensor] * len(target)) for name, tensor in texts[row].items()}
        velocity = teacher.predict_velocity(path[:-1], levels[:-1], text, settings.fast.guidance_scale)
        # The root keeps the noise level with the largest error from dominating.
        return {"loss": (velocity - target).square().flatten(1).mean(1).sqrt().mean()}

    def schedule(number: int, total: int) -> float:
        return warmup_cosine(number, total, warmup=20)

    train_loop("demo_fast_lora", transformer, optimizer, step, steps=steps, folder=work / "student", schedule=schedule)
    halves = {name: tensor.half() for name, tensor in get_peft_model_state_dict(transformer).items()}
    with written_whole(out) as folder:
        save_file(teacher.lora_state_dict(halves), folder / _FILE)
    return measure(out)


def measure(out: Path, clips: int = _TEST_CLIPS) -> dict[str, float]:
    """Return the RMS distance of four-step latents from the teacher's, with and without the LoRA in the folder `out`.

    The prompts and the seeds were not used for training.
    """
    settings = _settings(out)
    teacher = load_backbone(settings, parts=("transformer", "text"))
    teacher.load_distillation(distillation.load(settings, teacher.transformer))
    students = {
        "distance": teacher.with_quality(recipe.FAST),
        "distance_without_lora": teacher.with_sampling(**dict(settings.sampling_for(recipe.FAST))),
    }
    text = teacher.encode_prompts(_prompts(settings, held_out=True)[:clips])
    expected = teacher.sample_text(text, range(clips))
    return {
        name: float((student.sample_text(text, range(clips)) - expected).square().mean().sqrt())
        for name, student in students.items()
    }


def _settings(out: Path) -> recipe.Recipe:
    return recipe.load("demo", {"backbone.path": str(out.parent / "demo_video"), "fast.lora": str(out)})


def _prompts(settings: recipe.Recipe, *, held_out: bool) -> list[str]:
    """Return the evaluation's prompts, or all other combinations of an action and a place in a fixed random order."""
    evaluated = [for_class(each.text, "person") for each in load_prompts(settings.prompts) if each.split == "heldout"]
    if held_out:
        return evaluated
    places = range(len(language.PLACES))
    captions = [language.caption(action, place) for action in range(len(language.ACTIONS)) for place in places]
    return [str(each) for each in np.random.default_rng(0).permutation(captions) if each not in evaluated]


def _teacher_paths(teacher: PipelineBackbone, texts: Sequence[dict[str, Tensor]], clips: int, work: Path) -> Tensor:
    """Return the noise and the latents after every second step, as (prompts, clips, 5, C, F, H, W).

    Each prompt's clips are sampled once and then cached in the folder `work`.
    """
    work.mkdir(parents=True, exist_ok=True)
    files = [work / f"teacher-{row}-{clips}.safetensors" for row in range(len(texts))]
    for row, (text, file) in enumerate(zip(texts, files)):
        if not file.exists():
            first_seed = _FIRST_SEED + row * clips
            path = _sample_path(teacher, text, range(first_seed, first_seed + clips))
            save_file({"path": path}, file.with_suffix(".tmp"))
            file.with_suffix(".tmp").replace(file)
    return torch.stack([load_file(file)["path"] for file in files])


def _sample_path(teacher: PipelineBackbone, text: dict[str, Tensor], seeds: Sequence[int]) -> Tensor:
    path = [teacher.start_clips(seeds)[0]]

    def keep(pipeline: Any, number: int, timestep: Tensor, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        path.append(tensors["latents"])
        return {}

    teacher.sample_text({name: torch.cat([tensor] * len(seeds)) for name, tensor in text.items()}, seeds, keep)
    return torch.stack(path[::2], dim=1)
