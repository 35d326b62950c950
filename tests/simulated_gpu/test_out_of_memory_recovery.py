"""After running out of GPU memory, the endpoint's sampler holds none of the failed attempt's tensors."""

from __future__ import annotations

import gc

import numpy as np
import pytest
import torch

from magicid.clips.steering import Steering
from magicid.errors import GpuMemoryError
from magicid.models.backbones import load_backbone
from magicid.rewards.likeness import Likeness
from magicid.videos._generation.sampler import BatchSampler
from serve.schema import VideoRequest
from tests.simulated_gpu.device import DEVICE, allocated_bytes, set_memory_limit, take_peak_bytes
from tests.tiny_models import tiny_recipe


class WholePicture:
    """A recogniser that takes the whole picture for the face."""

    region = staticmethod(lambda landmarks: (0, 0, 48, 32))
    align = staticmethod(lambda pictures, landmarks: pictures)
    embed_crops = staticmethod(lambda crops: crops.mean((2, 3)))


@pytest.fixture
def backbone(folders):
    """Wan on the device. The garbage collector is off, because a retry cannot wait for it."""
    loaded = load_backbone(tiny_recipe("wan-480p", folders["wan-480p"], backbone__dtype="bfloat16"), device=DEVICE)
    gc.collect()
    gc.disable()
    yield loaded
    gc.enable()


def bytes_needed(call):
    before = allocated_bytes()
    _ = take_peak_bytes()
    call()
    return take_peak_bytes() - before


def test_videos_that_fit_alone_succeed_after_their_batch_has_failed(backbone):
    sampler = BatchSampler(backbone, max_batch=4)

    def admit(count):
        for seed in range(count):
            sampler.admit(str(seed), VideoRequest("a man", 9, 128, 128, 8, 1, 5.0, seed))

    admit(1)
    one_video = bytes_needed(sampler.step)
    for room in (1.5, 2.5, 3.5):  # The batch fails at another layer each time.
        set_memory_limit(None)
        admit(4)
        set_memory_limit(allocated_bytes() + int(room * one_video))
        assert [sample.error for sample in sampler.step()] == [None] * 4


def test_a_failed_steering_or_decoding_frees_its_memory_while_its_error_is_kept(backbone):
    sampler = BatchSampler(backbone, max_batch=1)
    request = VideoRequest("a man", 13, 32, 48, 8, 3, 5.0, 1)
    latents = torch.zeros(1, 4, 4, 4, 6, device=DEVICE)
    one_decode = bytes_needed(lambda: backbone.decode(latents))
    before = allocated_bytes()

    set_memory_limit(before + 2 * one_decode)
    face = (np.ones((1, 5)), np.ones((1, 5, 2), np.float32))
    steering = Steering(Likeness(backbone, WholePicture()), lambda picture: face, torch.ones(1, 3), 0.1)
    sampler.admit("steered", request, steering=steering)
    while not (samples := sampler.step()):
        pass
    assert isinstance(samples[0].error, GpuMemoryError)
    assert "during steering" in str(samples[0].error)
    assert allocated_bytes() - before < 0.02 * one_decode

    set_memory_limit(before + int(0.8 * one_decode))
    with pytest.raises(GpuMemoryError, match="during decoding") as kept:
        sampler.decode_all([(latents, request)])
    assert allocated_bytes() - before < 0.02 * one_decode, kept


def test_a_prompt_that_cannot_be_encoded_leaves_no_row(backbone):
    sampler = BatchSampler(backbone, max_batch=1)
    set_memory_limit(allocated_bytes())
    with pytest.raises(GpuMemoryError, match="during text encoding"):
        sampler.admit("video", VideoRequest("a man", 5, 32, 48, 8, 1, 5.0, 1))
    assert sampler.progress() == {}
