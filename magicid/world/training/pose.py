"""Trains the head pose regressor that is used for evaluation, on rendered clips with ground-truth poses.

Blur, noise and flicker are added to the training clips, so that the network does not mistake them for motion.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from magicid.world._pose_scale import SPREAD
from magicid.world.head_motion import LENGTHS, head_motion
from magicid.world.networks import scaled
from magicid.world.pose import HeadPose, in_heads, targets
from magicid.world.renderer import FPS
from magicid.world.training.clip_pool import clip_pool
from magicid.world.training.degradation import degrade, fold_frames, unfold_frames
from magicid.world.training.loop import autocast, choose_device, train_loop, written_whole

STEPS = 2400
CLIPS = 10  # The number of clips per batch, each with 13 frames.


def measure(folder: Path, clips: int = 256, seed: int = 950_000) -> dict[str, float]:
    """Evaluate the pose regressor on rendered clips of unseen people.

    The result has these keys. The first three are also reported for clips with added blur and noise, under names that
    end in `_degraded`.

    - `error`: the mean distance between estimated and true poses, in units of half the head's height.
    - `motion_ratio`: the mean estimated head motion divided by the mean true head motion.
    - `motion_correlation`: the correlation between estimated and true head motion across clips.
    - `still`: the head motion estimated on frozen clips with noise and flicker, divided by the mean true motion.
    - `jitter`: the relative increase in head motion after adding per-pixel, per-frame noise of 8 grey levels.
    """
    model = HeadPose.from_pretrained(folder)
    pool = clip_pool(clips, seed)
    rng = np.random.default_rng(seed)
    true_poses = in_heads(targets(pool.pose))
    true_motion = np.array([head_motion(pose, FPS) for pose in true_poses])

    def predict(frames: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        poses = model.poses(frames)
        return poses, np.array([head_motion(pose, FPS) for pose in poses])

    metrics = {}
    degraded = unfold_frames(degrade(fold_frames(pool.frames), rng))
    clean_motion = predict(pool.frames)[1]
    for suffix, frames in (("", pool.frames), ("_degraded", degraded)):
        poses, estimate = predict(frames)
        metrics[f"error{suffix}"] = float(np.linalg.norm((poses - true_poses) * LENGTHS, axis=-1).mean())
        metrics[f"motion_ratio{suffix}"] = float(estimate.mean() / true_motion.mean())
        metrics[f"motion_correlation{suffix}"] = float(np.corrcoef(estimate, true_motion)[0, 1])
    frozen = np.repeat(pool.frames[:64, 6:7], pool.frames.shape[1], axis=1)
    still = predict(unfold_frames(degrade(fold_frames(frozen), rng)))[1]
    noisy = np.clip(pool.frames + rng.normal(0, 8, pool.frames.shape), 0, 255).astype(np.uint8)
    return metrics | {
        "still": float(still.mean() / true_motion.mean()),
        "jitter": float(predict(noisy)[1].mean() / clean_motion.mean() - 1),
    }


def train(out: Path, work: Path, device: str = "auto", steps: int | None = None) -> dict[str, Any]:
    """Train the head pose regressor, save it to ``out`` and return its evaluation metrics.

    A batch has 130 frames. See `magicid.world.build.Train` for the arguments.
    """
    steps = STEPS if steps is None else steps
    torch.manual_seed(0)
    torch_device = choose_device(device)
    # torch's annotations of `to` omit `memory_format`.
    model = HeadPose().to(torch_device, memory_format=torch.channels_last)  # type: ignore[call-overload]
    pool = clip_pool(5000, seed=61)
    true_poses = targets(pool.pose)
    spread = SPREAD.to(torch_device)

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        rows = rng.integers(0, len(pool.frames), CLIPS)
        frames = unfold_frames(degrade(fold_frames(pool.frames[rows]), rng))
        images = scaled(frames.reshape(-1, *frames.shape[2:])).to(torch_device, memory_format=torch.channels_last)
        target = torch.from_numpy(true_poses[rows].reshape(-1, true_poses.shape[-1])).to(torch_device)
        # On a CPU, a network this small is faster in float32.
        with autocast(torch_device, torch_device.type == "cuda"):
            predicted = model(images)
        error = (predicted.float() - target) / spread
        return {"loss": torch.nn.functional.smooth_l1_loss(error, torch.zeros_like(error), beta=0.1)}

    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, weight_decay=0.02)
    train_loop("pose", model, optimizer, step_function, steps=steps, folder=work, average=0.995)
    with written_whole(out) as temporary:
        model.save_pretrained(temporary)
    return measure(out)
