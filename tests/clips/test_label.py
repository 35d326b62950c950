"""Tests removing the visible "AI" label from a frame, so that a video model can start from that frame."""

from __future__ import annotations

import numpy as np
import pytest

from magicid.clips.label import with_label, without_label
from magicid.videos.encoding import encode_for_delivery
from magicid.videos.joining import read_tail


@pytest.mark.parametrize("size", [(48, 48), (480, 832), (1280, 704)])
@pytest.mark.parametrize("colour", [(0, 0, 0), (255, 255, 255), (160, 120, 90)])
def test_a_compressed_label_is_removed(size, colour):
    frames = np.full((2, *size, 3), colour, np.uint8)
    last_frame = read_tail(encode_for_delivery(with_label(frames), 24)).last_frame
    np.testing.assert_allclose(without_label(last_frame), frames[0], atol=16)


@pytest.mark.parametrize("levels", [(0, 30), (225, 256), (0, 256)])
def test_a_frame_without_a_label_is_unchanged(levels):
    frame = np.random.default_rng(0).integers(*levels, (48, 48, 3), np.uint8)
    np.testing.assert_array_equal(without_label(frame), frame)
