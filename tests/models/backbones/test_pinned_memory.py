"""Streamed weights share chunks of pinned memory, or use ordinary memory where the host refuses to pin more."""

from __future__ import annotations

import pytest
import torch

from magicid.models.backbones import load_backbone, pinned_memory
from magicid.models.backbones._streaming import StreamedLinear
from tests.tiny_models import DEVICE, tiny_recipe

CHUNK_BYTES = 2**16
# Wan 14B's matrices in a block, in their proportions.
MATRICES = [torch.randn(rows, 40).bfloat16() for _ in range(20) for rows in [108, 108] + 8 * [40]]
TOTAL_BYTES = sum(matrix.nbytes for matrix in MATRICES)


def copy_all(monkeypatch, most_chunks):
    """Return the copies, and the chunks of a host that pins so many."""
    chunks = []

    def allocate(size):
        if len(chunks) == most_chunks:
            raise RuntimeError("CUDA error: out of memory")
        chunks.append(torch.empty(size, dtype=torch.uint8))
        return chunks[-1]

    monkeypatch.setattr(pinned_memory, "_CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(pinned_memory, "_ALIGNMENT_BYTES", 16)
    monkeypatch.setattr(pinned_memory, "_allocate_pinned", allocate)
    memory = pinned_memory.PinnedMemory(TOTAL_BYTES, torch.device("cuda"))
    copies = [memory.copy_of(matrix) for matrix in MATRICES]
    assert all(torch.equal(copy, matrix) for copy, matrix in zip(copies, MATRICES, strict=True))
    addresses = {chunk.data_ptr() for chunk in chunks}
    return [copy.untyped_storage().data_ptr() in addresses for copy in copies], chunks


def test_matrices_share_chunks_with_little_waste(monkeypatch, caplog):
    is_pinned, chunks = copy_all(monkeypatch, most_chunks=100)
    assert all(is_pinned)
    assert all(len(chunk).bit_count() == 1 for chunk in chunks), "torch would round other sizes up"
    assert sum(map(len, chunks)) < 1.06 * TOTAL_BYTES
    assert caplog.messages == []


def test_a_host_that_pins_too_little_gets_ordinary_memory_and_one_warning(monkeypatch, caplog):
    is_pinned, _ = copy_all(monkeypatch, most_chunks=2)
    assert 20 < sum(is_pinned) < 40
    (warning,) = caplog.messages
    assert "streamed weights are not pinned" in warning


@pytest.mark.gpu
def test_streamed_weights_are_pinned_only_for_cuda(folders):
    streaming, resident = (
        load_backbone(tiny_recipe("wan-480p", folders["wan-480p"], memory__stream_for_training=share), device=DEVICE)
        for share in (1, 0)
    )
    layers = [layer for layer in streaming.transformer.modules() if isinstance(layer, StreamedLinear)]
    if DEVICE.type == "cuda":
        assert {layer.host_weight.is_pinned() for layer in layers} == {True}
    assert len(layers) == 20
    assert torch.equal(streaming.sample(["a man"], [1]), resident.sample(["a man"], [1]))
