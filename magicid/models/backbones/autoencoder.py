"""Safeguards for calls of the video autoencoder (VAE): clears its frame cache and handles float16's narrow range."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from magicid.errors import GenerationError

_log = logging.getLogger(__name__)


@contextmanager
def releasing_cache(vae: Any) -> Iterator[None]:
    """Clear the frame cache of Wan's VAE on exit. The VAE clears it only after a successful call.

    After an error, the cache would keep its feature maps, and with them any autograd graph, until the next call.
    """
    try:
        yield
    finally:
        if hasattr(vae, "clear_cache"):
            vae.clear_cache()


def finite_result(vae: Any, compute: Callable[[Any], Tensor], given: Tensor, part: str) -> Tensor:
    """Return `compute(vae)`. If a float16 VAE overflows, repeat the call with a temporary float32 copy of it.

    Args:
        compute: returns a float32 tensor.
        given: the input of `compute`.
        part: "encoder" or "decoder", for messages.

    Raises:
        GenerationError: the input is not finite, or the result is not finite in float32 either.
    """
    result = compute(vae)
    if _is_finite(result):
        return result
    if not _is_finite(given):
        raise GenerationError(
            f"the input of the VAE's {part} contains NaN or infinite values",
            "check the adapters, lower their scales, or use another precision",
        )
    if vae.dtype == torch.float16:
        _log.warning("The VAE's %s overflowed in float16, so it runs again in float32.", part)
        del result
        result = compute(copy.deepcopy(vae).float())
        if _is_finite(result):
            return result
    raise GenerationError(
        f"the VAE's {part} returned NaN or infinite values",
        "check the adapters and their scales; if the base model fails too, download it again",
    )


def _is_finite(tensor: Tensor) -> bool:
    """Return whether a tensor is finite. This tests its sum, which avoids allocating video-sized temporaries."""
    return bool(tensor.sum(dtype=torch.float32).isfinite())


def keep_small_gradients(latents: Tensor, video: Tensor) -> None:
    """Prevent gradients from underflowing in the backward pass of a float16 decoder.

    A hook scales the gradient of the decoder's output `video` to a maximum magnitude of 1. A second hook undoes the
    scaling at the decoder's input `latents`.
    """
    peaks: list[Tensor] = []

    def normalize(gradient: Tensor) -> Tensor:
        peaks.append(gradient.abs().amax().clamp_min(torch.finfo(torch.float32).tiny))
        return gradient / peaks[-1]

    video.register_hook(normalize)
    latents.register_hook(lambda gradient: gradient * peaks[-1])
