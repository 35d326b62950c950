"""The overrides for small passes whose stages take turns on one GPU."""

from __future__ import annotations

SETTINGS = {
    "repository.base_clips": 2, "sampling.steps": 1, "repository.sampling_steps": 1, "selection.rewards": "id+dy",
    "resources.generator.gpus": 1, "resources.motion.gpus": 0.3, "resources.threads": 0,
    "sampling.frames": 5, "rewards.semantics_frames": 5,
}  # fmt: skip
