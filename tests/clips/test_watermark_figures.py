"""The watermark's strength and the reader's scores are the stored ones.

The visibility, the robustness and the rate of false matches in benchmarks/watermark.md hold only for this arithmetic.
A mark that is merely weaker would pass the other tests, so repeat that benchmark before you renew these figures.
"""

from pathlib import Path

import cv2
import numpy as np
import pytest

from magicid.clips import _tile_watermark
from magicid.clips._tile_watermark import TileWatermarker
from tests.stored_figures import assert_as_stored

STORED = Path(__file__).with_name("watermark_figures.json")
NUMBER = 0x3F9A1C0B7D2E
SKIN = (190, 135, 115)
SHADOW = (25, 28, 35)
GREY = (140, 140, 140)


def bands(height, width, colours, frames):
    """Return frames with a horizontal band of each colour, whose texture grows from the left to the right."""
    rng = np.random.RandomState(0)  # NumPy keeps this generator's values across releases.
    colour_of_row = np.take(colours, np.arange(height) * len(colours) // height, axis=0)[:, None]
    contrast = np.linspace(0, 1, width)[:, None] ** 2 * 14
    textures = [cv2.resize(rng.normal(size=(height // 9, width // 9, 3)), (width, height)) for _ in range(frames)]
    return np.clip(np.rint(colour_of_row + contrast * np.stack(textures)), 0, 255).astype(np.uint8)


VIDEOS = {
    "landscape": (270, 478, [SKIN, SHADOW, GREY], 6),
    "portrait": (531, 301, [GREY, SKIN], 1),
    "dark": (256, 256, [SHADOW], 1),  # The limit on the squared error weakens this mark.
}


@pytest.mark.parametrize("name", VIDEOS)
def test_the_change_to_each_part_of_a_frame_is_the_stored_one(name):
    frames = bands(*VIDEOS[name])
    change = TileWatermarker().embed(frames, NUMBER)[-1].astype(np.float32) - frames[-1]
    strengths = np.sqrt(cv2.resize(change**2, (4, 3), interpolation=cv2.INTER_AREA))
    assert_as_stored(STORED, f"{name}: strengths", strengths.ravel().tolist(), abs=0.004)
    pattern = cv2.resize(change, (9, 7), interpolation=cv2.INTER_AREA)[..., 2]
    assert_as_stored(STORED, f"{name}: pattern", pattern.ravel().tolist(), abs=0.004)


@pytest.mark.parametrize("name", VIDEOS)
def test_the_readers_score_and_lead_are_the_stored_ones(name, monkeypatch):
    decode = _tile_watermark._decode
    figures = []

    def decode_and_record(spectra):
        score, lead, number = decode(spectra)
        figures.extend([score, lead])
        return score, lead, number

    monkeypatch.setattr(_tile_watermark, "_decode", decode_and_record)
    marked = TileWatermarker().embed(bands(*VIDEOS[name]), NUMBER)
    mirrored_crop = marked[:, 20:-11, :30:-1]
    assert [TileWatermarker().read(frames) for frames in (marked, mirrored_crop)] == [NUMBER, NUMBER]
    assert_as_stored(STORED, f"{name}: scores and leads", figures, abs=0.02)
