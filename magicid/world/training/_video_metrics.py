"""Samples clips from a trained video model of the face world, and measures them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from diffusers.pipelines.hunyuan_video.pipeline_hunyuan_video import HunyuanVideoPipeline
from numpy.typing import NDArray

from magicid.world import language
from magicid.world.classifier import ActionPlaceClassifier
from magicid.world.renderer import FRAMES, SIZE, render_clips, sample_people
from magicid.world.text_encoders import (
    MAX_SEQUENCE_LENGTH,
    PROMPT_TEMPLATE,
)
from magicid.world.training import vae as train_vae

SAMPLING = {"num_inference_steps": 12, "guidance_scale": 2.5, "true_cfg_scale": 1.0}


def sample_clips(pipeline: HunyuanVideoPipeline, prompts: list[str], seed: int, **options: Any) -> NDArray[np.uint8]:
    """Generate uint8 clips (B, F, H, W, 3) for ``prompts``. ``options`` override the recommended sampling settings."""
    settings = {**SAMPLING, "prompt_template": PROMPT_TEMPLATE, "max_sequence_length": MAX_SEQUENCE_LENGTH, **options}
    generators = [torch.Generator().manual_seed(seed + i) for i in range(len(prompts))]
    frames = pipeline(
        prompts, height=SIZE, width=SIZE, num_frames=FRAMES, generator=generators, output_type="np", **settings
    ).frames
    return np.round(np.asarray(frames) * 255).astype(np.uint8)


def measure_model(folder: Path, classifier: Path | None, clips: int, **sampling: Any) -> dict[str, float]:
    pipeline = HunyuanVideoPipeline.from_pretrained(folder)
    pipeline.set_progress_bar_config(disable=True)
    metrics = train_vae.measure(pipeline.vae)
    actions = np.arange(clips) % len(language.ACTIONS)
    places = np.arange(clips) // len(language.ACTIONS) % len(language.PLACES)
    prompts = [language.caption(int(a), int(p)) for a, p in zip(actions, places)]
    generated = np.concatenate(
        [sample_clips(pipeline, prompts[i : i + 16], seed=i, **sampling) for i in range(0, clips, 16)]
    )
    rendered = render_clips(sample_people(clips, train_vae.TEST_SEED), actions, places, np.arange(clips)).frames
    change = [np.abs(np.diff(frames.astype(np.float32), axis=1)).mean() for frames in (generated, rendered)]
    metrics["motion"] = float(change[0] / change[1])
    if classifier and classifier.exists():
        action, place = ActionPlaceClassifier.from_pretrained(classifier).predict(generated)
        metrics["action"] = float((action.argmax(1) == actions).mean())
        metrics["place"] = float((place.argmax(1) == places).mean())
    return metrics
