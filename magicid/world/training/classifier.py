"""Trains the action and place classifier that is used for evaluation.

One training clip in eight repeats a single frame, and its target is a uniform distribution over the actions. This
teaches the classifier not to recognise any action in a clip without motion.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from magicid.world.classifier import ActionPlaceClassifier, to_input
from magicid.world.language import ACTIONS
from magicid.world.training.clip_pool import clip_pool
from magicid.world.training.degradation import degrade, fold_frames, unfold_frames
from magicid.world.training.loop import autocast, choose_device, train_loop, written_whole

STEPS = 1000
BATCH = 32
HELD = 4  # The number of clips in each batch that repeat a single frame.


def measure(folder: Path, clips: int = 512, seed: int = 930_000) -> dict[str, float]:
    """Evaluate the action and place classifier in `folder` on rendered clips of unseen people.

    The result has these keys:

    - `action`, `place`: the accuracies on clean clips.
    - `action_degraded`, `place_degraded`: the accuracies on clips with added blur, noise and colour shifts.
    - `still`: the mean probability of the most likely action on clips that repeat one frame. The ideal value is 1/8,
      which is a uniform guess among the eight actions.
    """
    model = ActionPlaceClassifier.from_pretrained(folder)
    pool = clip_pool(clips, seed)
    degraded = unfold_frames(degrade(fold_frames(pool.frames), np.random.default_rng(seed)))
    metrics = {}
    for suffix, frames in (("", pool.frames), ("_degraded", degraded)):
        action, place = model.predict(frames)
        metrics[f"action{suffix}"] = float((action.argmax(1) == pool.actions).mean())
        metrics[f"place{suffix}"] = float((place.argmax(1) == pool.places).mean())
    frozen = np.repeat(pool.frames[:64, 6:7], pool.frames.shape[1], axis=1)  # Frame 6 is the middle one.
    return metrics | {"still": float(model.predict(frozen)[0].max(1).mean())}


def train(out: Path, work: Path, device: str = "auto", steps: int | None = None) -> dict[str, Any]:
    """Train the action and place classifier, save it to ``out`` and return its evaluation metrics.

    A batch has 32 clips. See `magicid.world.build.Train` for the arguments.
    """
    steps = STEPS if steps is None else steps
    torch.manual_seed(0)
    torch_device = choose_device(device)
    # torch's annotations of `to` omit `memory_format`.
    model = ActionPlaceClassifier().to(torch_device, memory_format=torch.channels_last_3d)  # type: ignore[call-overload]
    pool = clip_pool(6000, seed=41)

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        rows = rng.integers(0, len(pool.frames), BATCH)
        frames = pool.frames[rows].copy()
        target = np.eye(len(ACTIONS), dtype=np.float32)[pool.actions[rows]]
        frames[:HELD] = frames[:HELD, rng.integers(frames.shape[1]), None]
        target[:HELD] = 1 / len(ACTIONS)
        frames = unfold_frames(degrade(fold_frames(frames), rng))
        with autocast(torch_device):
            action, place = model(to_input(frames).to(torch_device, memory_format=torch.channels_last_3d))
        loss_action = F.cross_entropy(action.float(), torch.from_numpy(target).to(torch_device))
        loss_place = F.cross_entropy(place.float(), torch.from_numpy(pool.places[rows]).long().to(torch_device))
        return {"loss": loss_action + loss_place, "action": loss_action, "place": loss_place}

    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, weight_decay=0.05)
    train_loop("classifier", model, optimizer, step_function, steps=steps, folder=work, average=0.99)
    with written_whole(out) as temporary:
        model.save_pretrained(temporary)
    return measure(out)
