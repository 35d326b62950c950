"""The resumable training loop that all face world models use.

The full state (weights, moving average, optimizer moments and step) is written atomically to one checkpoint file. The
random numbers of a step depend only on the seed and the step number, so a resumed run sees the same batches as an
uninterrupted run.
"""

from __future__ import annotations

import math
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from magicid.utils.devices import device_name
from magicid.world.training._moving_average import MovingAverage

StepFunction = Callable[[int, np.random.Generator], Mapping[str, Tensor]]


def choose_device(name: str = "auto") -> torch.device:
    """Return the device called ``name``. ``auto`` selects CUDA if it is available, and the CPU otherwise."""
    return torch.device(device_name(name))


def autocast(device: torch.device | str, enabled: bool = True) -> AbstractContextManager[Any]:
    """Return a bfloat16 autocast context for ``device``, which trains three to four times as fast as float32.

    Autocast is disabled on CPUs without native bfloat16 support.
    """
    kind = torch.device(device).type
    native = kind != "cpu" or torch.cpu._is_avx512_bf16_supported()
    return torch.autocast(kind, dtype=torch.bfloat16, enabled=enabled and native)


def warmup_cosine(step: int, steps: int, *, warmup: int = 100, final: float = 0.02) -> float:
    """Return the learning-rate factor (0..1) at ``step``: a linear warm-up, then a cosine decay to ``final``."""
    if step < warmup:
        return (step + 1) / warmup
    progress = min(1.0, (step - warmup) / max(1, steps - warmup))
    return final + (1 - final) * 0.5 * (1 + math.cos(math.pi * progress))


@contextmanager
def written_whole(target: Path) -> Iterator[Path]:
    """Yield a temporary folder next to ``target``, and replace ``target`` with it if the block succeeds."""
    temporary = target.with_name(f".{target.name}.{os.getpid()}.tmp")
    old = target.with_name(f".{target.name}.{os.getpid()}.old")
    shutil.rmtree(temporary, ignore_errors=True)
    temporary.mkdir(parents=True)
    try:
        yield temporary
        if target.exists():
            target.rename(old)
        temporary.rename(target)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
        shutil.rmtree(old, ignore_errors=True)


def train_loop(
    name: str,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    step_function: StepFunction,
    *,
    steps: int,
    folder: Path,
    seed: int = 0,
    schedule: Callable[[int, int], float] = warmup_cosine,
    average: float | None = None,
    clip_norm: float = 1.0,
    log_every: int = 50,
    save_seconds: float = 120.0,
) -> None:
    """Train ``model`` for a total of ``steps`` optimizer steps, resuming from any checkpoint in ``folder``.

    ``step_function(step, rng)`` returns named scalar tensors, including the ``loss`` to minimise. It must enable
    autocast itself if it needs it. ``schedule(step, steps)`` returns a multiplier for the optimizer's initial learning
    rates. If ``average`` is set, the final weights are replaced by their exponential moving average with that decay.

    Raises:
        FloatingPointError: The loss is not finite. The last good checkpoint is kept.
    """
    folder.mkdir(parents=True, exist_ok=True)
    checkpoint = folder / "checkpoint.pt"
    base_rates = [group["lr"] for group in optimizer.param_groups]
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    averaged = MovingAverage(model, average) if average is not None else None
    start_step = 0
    if checkpoint.exists():
        state = torch.load(checkpoint, map_location="cpu", weights_only=True)
        start_step = state["step"]
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        if averaged is not None:
            averaged.state = {key: value.to(parameters[0].device) for key, value in state["average"].items()}
    history: dict[str, list[Tensor]] = {}
    started = last_saved = time.monotonic()
    for step in range(start_step, steps):
        torch.manual_seed((seed << 32) + step)
        for group, rate in zip(optimizer.param_groups, base_rates):
            group["lr"] = rate * schedule(step, steps)
        values = step_function(step, np.random.default_rng([seed, step]))
        optimizer.zero_grad(set_to_none=True)
        values["loss"].backward()
        nn.utils.clip_grad_norm_(parameters, clip_norm)
        optimizer.step()
        if averaged is not None:
            averaged.update(model, step)
        for key, value in values.items():
            history.setdefault(key, []).append(value.detach())
        completed = step + 1
        save = completed == steps or time.monotonic() - last_saved > save_seconds
        # Reading a value synchronizes with the GPU, so values are only read and checked when logging or saving.
        if save or completed % log_every == 0:
            means = {key: float(torch.stack(v).float().mean()) for key, v in history.items()}
            history.clear()
            if not math.isfinite(means["loss"]):
                raise FloatingPointError(f"{name}: the loss is {means['loss']} at or before step {completed}")
            text = " ".join(f"{key} {value:.4g}" for key, value in means.items())
            step_seconds = (time.monotonic() - started) / (completed - start_step)
            minutes_left = step_seconds * (steps - completed) / 60
            print(
                f"{name} {completed}/{steps} {text} {step_seconds * 1e3:.0f} ms/step {minutes_left:.1f} min left",
                flush=True,
            )
        if save:
            state = {"step": completed, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
            if averaged is not None:
                state["average"] = averaged.state
            torch.save(state, checkpoint.with_suffix(".tmp"))
            checkpoint.with_suffix(".tmp").replace(checkpoint)
            last_saved = time.monotonic()
    if averaged is not None:
        model.load_state_dict(averaged.state)
