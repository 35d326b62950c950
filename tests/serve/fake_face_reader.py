"""A stand-in for the model that finds the faces in a person's photos."""

from types import SimpleNamespace

import numpy as np

PHOTO = (2, 2, 3)


class Faces:
    """Embeds a picture as its first value, and records the values of the photos."""

    def __init__(self):
        self.photos = []

    def embed(self, frames):
        if frames.shape[1:] == PHOTO:
            self.photos.append(frames[0, 0, 0, 0])
        return frames[:, 0, 0, :1].astype(np.float32)

    def detect_all(self, frames, limit):
        return [[SimpleNamespace(embedding=embedding)] for embedding in self.embed(frames)]
