"""Watermarkers such as an operator might write, and a helper that turns a frame into a file."""

import io

import numpy as np
from PIL import Image


class CornerWatermarker:
    """An operator's own watermarker, which writes the number into the first two pixels."""

    def embed(self, frames, number):
        marked = frames.copy()
        marked[:, 0, :2] = np.frombuffer(number.to_bytes(6), np.uint8).reshape(2, 3)
        return marked

    def read(self, frames):
        return int.from_bytes(frames[0, 0, :2].tobytes()) or None


class ShorteningWatermarker(CornerWatermarker):
    def embed(self, frames, number):
        return frames[1:]


CORNER = CornerWatermarker()
SHORTENING = ShorteningWatermarker()


def image_file(frame, image_format="png"):
    file = io.BytesIO()
    Image.fromarray(frame).save(file, image_format, quality=90)
    return file.getvalue()
