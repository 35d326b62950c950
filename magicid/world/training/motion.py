"""Trains torchvision's RAFT-small on the renderer's ground-truth optical flow.

RAFT needs images of at least 128 x 128 pixels, so the frames and the flow are scaled up from 48 to 128 pixels. Callers
must divide the predicted flow by the same factor. Some training pairs have no motion and differ only in noise and
flicker, which teaches the network to ignore both.

Reference: Teed and Deng, RAFT, ECCV 2020, arXiv:2003.12039.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor
from torchvision.models.optical_flow import raft_small

from magicid.rewards.dynamics import MotionReward
from magicid.world.networks import save_network, scaled
from magicid.world.training.clip_pool import ClipPool, clip_pool
from magicid.world.training.degradation import degrade, fold_frames, unfold_frames
from magicid.world.training.loop import autocast, choose_device, train_loop, written_whole

RAFT_SIDE = 128
FRAME_SIDE = 48
UPDATES = 6
STEPS = 3200
BATCH = 6


def raft_input(frames_NHWC: NDArray[np.uint8]) -> Tensor:
    """Convert uint8 frames (N, H, W, 3) to the RAFT flow network's input, a tensor (N, 3, h, w) in -1..1.

    If the shorter side has fewer than 128 pixels, the frames are upscaled until it has 128.
    """
    images = scaled(frames_NHWC)
    shorter = min(images.shape[-2:])
    if shorter >= RAFT_SIDE:
        return images
    return F.interpolate(images, scale_factor=RAFT_SIDE / shorter, mode="bilinear", align_corners=False)


def reward_flow(reward: MotionReward, first: NDArray[np.uint8], second: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Estimate the optical flow from each frame in `first` to its counterpart in `second` with the reward's network.

    The frames have shape (N, H, W, 3). The flow has shape (N, H, W, 2) and is in pixels.
    """
    flows = [reward.flow(np.stack(pair))[0] for pair in zip(first, second)]
    return np.stack(flows).transpose(0, 2, 3, 1)


def training_pairs(pool: ClipPool, batch: int, rng: np.random.Generator) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Sample a training batch of consecutive frame pairs, upscaled to 128 x 128 pixels.

    Returns:
        The first and second frames, each (B, 3, 128, 128), the flow (B, 2, 128, 128) in upscaled pixels, and the mask
        of valid flow (B, 128, 128).
    """
    rows = rng.integers(0, len(pool.frames), batch)
    times = rng.integers(0, pool.flow.shape[1], batch)
    pairs = np.stack([pool.frames[rows, times], pool.frames[rows, times + 1]], 1)
    flow = pool.flow[rows, times].astype(np.float32)
    valid = pool.flow_valid[rows, times].copy()
    still = rng.random(batch) < 0.12
    pairs[still, 1] = pairs[still, 0]
    flow[still] = 0
    valid[still] = True
    pairs = unfold_frames(degrade(fold_frames(pairs), rng, amount=0.7))
    images = raft_input(pairs.reshape(-1, *pairs.shape[2:])).unflatten(0, (batch, 2))
    factor = RAFT_SIDE / flow.shape[2]
    target = torch.from_numpy(flow).permute(0, 3, 1, 2) * factor
    # The ground-truth flow is 48 x 48. It is smooth within each moving layer, so bilinear upsampling is adequate.
    target = F.interpolate(target, size=(RAFT_SIDE, RAFT_SIDE), mode="bilinear", align_corners=False)
    weight = F.interpolate(torch.from_numpy(valid)[:, None].float(), size=(RAFT_SIDE, RAFT_SIDE), mode="nearest")[:, 0]
    return images[:, 0], images[:, 1], target, weight


def measure(folder: Path, clips: int = 48, seed: int = 940_000) -> dict[str, float]:
    """Evaluate the flow network's mean end-point error (EPE), in pixels, on unseen clips of 48 x 48 pixels.

    The errors count only pixels whose true flow is valid. The result has these keys:

    - `epe`: the error on clean clips.
    - `epe_moving`: the error where the true flow exceeds half a pixel.
    - `epe_degraded`: the error on clips with added blur, noise and colour shifts.
    - `still`: the mean length of the predicted flow between two noisy copies of the same frame.

    The same four keys with the prefix `dis_` hold the results of a baseline, OpenCV's DIS optical flow (medium preset).
    """
    reward = MotionReward.from_pretrained(folder)
    pool = clip_pool(clips, seed, with_flow=True)
    rng = np.random.default_rng(seed)
    times = rng.integers(0, pool.flow.shape[1], (clips, 3))
    rows = np.arange(clips)[:, None]
    pairs = np.stack([pool.frames[rows, times], pool.frames[rows, times + 1]], 2).reshape(-1, 2, *pool.frames.shape[2:])
    flow = pool.flow[rows, times].astype(np.float32).reshape(len(pairs), *pool.flow.shape[2:])
    valid = pool.flow_valid[rows, times].reshape(len(pairs), *pool.flow.shape[2:4])
    moving = valid & (np.linalg.norm(flow, axis=-1) > 0.5)
    degraded = unfold_frames(degrade(fold_frames(pairs), rng))
    copies = np.clip(np.repeat(pairs[:, :1], 2, 1) + rng.normal(0, 4, pairs.shape), 0, 255).astype(np.uint8)
    metrics = {}
    for prefix, estimate in (("", lambda a, b: reward_flow(reward, a, b)), ("dis_", dis_flow)):
        error = np.linalg.norm(estimate(pairs[:, 0], pairs[:, 1]) - flow, axis=-1)
        metrics[f"{prefix}epe"] = float(error[valid].mean())
        metrics[f"{prefix}epe_moving"] = float(error[moving].mean())
        error = np.linalg.norm(estimate(degraded[:, 0], degraded[:, 1]) - flow, axis=-1)
        metrics[f"{prefix}epe_degraded"] = float(error[valid].mean())
        metrics[f"{prefix}still"] = float(np.linalg.norm(estimate(copies[:, 0], copies[:, 1]), axis=-1).mean())
    return metrics


def dis_flow(first: NDArray[np.uint8], second: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Estimate the optical flow (N, H, W, 2) from `first` to `second` with OpenCV's DIS algorithm (medium preset).

    The frames are first resized to a width of 128 pixels. The flow is converted back to pixels of the original frames.
    """
    dis = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    flows = []
    for a, b in zip(first, second):
        factor = RAFT_SIDE / a.shape[1]
        grey = [cv2.cvtColor(cv2.resize(i, None, fx=factor, fy=factor), cv2.COLOR_RGB2GRAY) for i in (a, b)]
        flow = dis.calc(grey[0], grey[1], None)  # type: ignore[call-overload]
        flows.append(cv2.resize(flow, a.shape[1::-1], interpolation=cv2.INTER_AREA) / factor)
    return np.stack(flows)


def train(out: Path, work: Path, device: str = "auto", steps: int | None = None) -> dict[str, Any]:
    """Train the optical flow network, save it to ``out`` and return its evaluation metrics.

    A batch has 6 pairs of frames. See `magicid.world.build.Train` for the arguments.
    """
    steps = STEPS if steps is None else steps
    torch.manual_seed(0)
    torch_device = choose_device(device)
    model = raft_small(weights=None).to(torch_device)
    pool = clip_pool(2500, seed=51, with_flow=True)

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        first, second, target, weight = (t.to(torch_device) for t in training_pairs(pool, BATCH, rng))
        with autocast(torch_device):
            flows = model(first, second, num_flow_updates=UPDATES)
        # Most pixels are static, so moving pixels get extra weight in the loss.
        emphasis = weight * (1 + 2 * (torch.linalg.norm(target, dim=1) > 0.5 * RAFT_SIDE / FRAME_SIDE))
        loss = torch.zeros((), device=torch_device)
        for index, flow in enumerate(flows):
            distance = (flow.float() - target).abs().sum(1)
            loss = loss + 0.8 ** (len(flows) - index - 1) * (distance * emphasis).sum() / emphasis.sum()
        error = torch.linalg.norm(flows[-1].detach().float() - target, dim=1)
        return {"loss": loss, "epe": (error * weight).sum() / weight.sum() * FRAME_SIDE / RAFT_SIDE}

    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-4, weight_decay=1e-5)
    train_loop("motion", model, optimizer, step_function, steps=steps, folder=work, average=0.99)
    _export(model, out)
    return measure(out)


def _export(model: torch.nn.Module, out: Path) -> None:
    """Write the folder that the motion reward loads."""
    with written_whole(out) as temporary:
        save_network(model, {"architecture": "raft_small", "num_flow_updates": UPDATES}, temporary)
