"""Keeps tensors in pinned (page-locked) host memory, which a GPU reads several times as fast as ordinary memory."""

from __future__ import annotations

import torch
from torch import Tensor

from magicid.errors import cause
from magicid.utils.slowdowns import warn_of_slowdown

_CHUNK_BYTES = 2**30
_ALIGNMENT_BYTES = 512


class PinnedMemory:
    """Copies tensors into pinned memory, or into ordinary memory if the device is no GPU or the host refuses.

    torch rounds every pinned allocation up to a power of two, which would add half to Wan's matrices. The tensors
    therefore share chunks of such sizes.

    Args:
        total_bytes: the size of all tensors that will be copied.
    """

    def __init__(self, total_bytes: int, device: torch.device) -> None:
        self._remaining_bytes = total_bytes
        self._may_pin = device.type == "cuda"
        self._unused: list[Tensor] = []  # the free end of each chunk

    def copy_of(self, tensor: Tensor) -> Tensor:
        """Return a contiguous copy on the host."""
        place = self._reserve(tensor.nbytes)
        self._remaining_bytes -= tensor.nbytes
        return tensor.clone() if place is None else place.view(tensor.dtype).view(tensor.shape).copy_(tensor)

    def _reserve(self, size: int) -> Tensor | None:
        if self._may_pin and all(len(unused) < size for unused in self._unused):
            self._add_chunk(max(size, min(self._remaining_bytes, _CHUNK_BYTES)))
        for index, unused in enumerate(self._unused):
            if len(unused) >= size:
                self._unused[index] = unused[size + -size % _ALIGNMENT_BYTES :]
                return unused[:size]
        return None

    def _add_chunk(self, least_bytes: int) -> None:
        try:
            self._unused.append(_allocate_pinned(1 << (least_bytes - 1).bit_length()))
        except RuntimeError as error:  # WSL2 and some containers limit pinned memory.
            self._may_pin = False
            size = f"{self._remaining_bytes / 2**30:.1f} GiB"
            warn_of_slowdown(f"{size} of streamed weights are not pinned, because the host refuses it ({cause(error)})")


def _allocate_pinned(size: int) -> Tensor:
    return torch.empty(size, dtype=torch.uint8, pin_memory=True)
