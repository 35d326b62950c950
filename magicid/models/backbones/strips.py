"""Splits the decoder of Wan's VAE over several processes, each of which computes a horizontal strip of every frame.

Neighbours exchange their edge rows before each convolution, and the one attention layer sees whole latent frames. All
other layers work on single pixels. Unlike tiling, this leaves no seams: the result equals that of one process.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from diffusers import AutoencoderKLWan
from torch import Tensor, nn

from magicid.models.backbones.encoding import EncodingMixin
from magicid.models.backbones.token_parallel import TokenGroup

_HEIGHT = 3  # The axis of (B, C, F, H, W).


def can_decode(backbone: EncodingMixin, latents_BCFHW: Tensor, ranks: int) -> bool:
    """Return whether `decode` applies: the VAE is Wan's and not tiled, and there is a latent row for every rank."""
    vae = backbone.pipeline.vae
    return isinstance(vae, AutoencoderKLWan) and not vae.use_tiling and latents_BCFHW.shape[_HEIGHT] >= ranks


@torch.no_grad()
def decode(backbone: EncodingMixin, latents_BCFHW: Tensor, group: TokenGroup) -> Tensor:
    """Return `backbone.pixels(latents)` on every rank: float32 (B, 3, F, H, W) in 0..255, not checked for NaN.

    All ranks must call this with the same latents. No other thread may use the decoder meanwhile.
    """
    rows = latents_BCFHW.shape[_HEIGHT]
    own = group.part(latents_BCFHW, _HEIGHT)
    with _connected(backbone.pipeline.vae.decoder, group, rows):
        strip = backbone.pixels(own)
    by_latent_row = strip.unflatten(_HEIGHT, (own.shape[_HEIGHT], -1))
    return group.join(by_latent_row, _HEIGHT, rows).flatten(_HEIGHT, _HEIGHT + 1)


@contextmanager
def _connected(decoder: Any, group: TokenGroup, rows: int) -> Iterator[None]:
    """Connect the decoder to those of the other ranks. Afterwards it works alone again, as steering requires."""
    with ExitStack() as undo:
        for layer in decoder.modules():
            if isinstance(layer, nn.Conv2d | nn.Conv3d) and layer.kernel_size[-2] == 3:
                # A hook would run before the layer prepends its cached frames, whose edges are needed too.
                vars(layer)["_conv_forward"] = partial(_convolve, group)
                undo.callback(delattr, layer, "_conv_forward")
        for layer in decoder.mid_block.attentions:
            undo.enter_context(layer.register_forward_pre_hook(lambda _, inputs: group.join(inputs[0], _HEIGHT, rows)))
            undo.enter_context(layer.register_forward_hook(lambda _, __, output: group.part(output, _HEIGHT)))
        yield


def _convolve(group: TokenGroup, strip: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    if strip.ndim == 5:  # Wan's 3D layers have already padded their input.
        return torch.conv3d(_with_edges(group, strip), weight, bias)
    return torch.conv2d(_with_edges(group, nn.functional.pad(strip, (1, 1, 1, 1))), weight, bias)


def _with_edges(group: TokenGroup, padded: Tensor) -> Tensor:
    """Replace the row of zeros above and below a strip (..., H, W) with the neighbours' edge rows, in place."""
    rows = padded.movedim(-2, 0)
    sides = [(rows[1], rows[0])] if group.rank > 0 else []
    sides += [(rows[-2], rows[-1])] if group.rank < group.size - 1 else []
    counts = [int(abs(rank - group.rank) == 1) for rank in range(group.size)]
    received = group.exchange(torch.stack([edge for edge, _ in sides]), counts, counts)
    for (_, padding), row in zip(sides, received, strict=True):
        padding.copy_(row)
    return padded
