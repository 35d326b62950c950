"""The stored summary of an accepted photo, which lets later uploads be compared with it without decoding it again."""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid.people.images.photos import THUMBNAIL_PX, FaceThumbnail, Thumbnail

_FLOAT32 = "<f4"  # The byte order is fixed, because the text is stored in the database.


@dataclass(frozen=True)
class Fingerprint:
    """A photo's thumbnail and its face's unit embedding (D,), with the recipe's name for the face recogniser."""

    recogniser: str
    thumbnail: Thumbnail
    embedding: NDArray[np.float32]
    is_monochrome: bool = False  # Earlier versions did not check this.

    def encode(self) -> str:
        """Return the fingerprint as ASCII text, which takes about 4 kB if D is 512."""
        face = self.thumbnail.face
        return json.dumps(
            {
                "recogniser": self.recogniser,
                "aspect": self.thumbnail.aspect,
                "thumbnail": base64.b64encode(self.thumbnail.pixels.tobytes()).decode(),
                "face": face and {"box": face.box, "pixels": base64.b64encode(face.pixels.tobytes()).decode()},
                "embedding": base64.b64encode(self.embedding.astype(_FLOAT32).tobytes()).decode(),
                "monochrome": self.is_monochrome,
            }
        )

    @classmethod
    def decode(cls, text: str) -> Fingerprint:
        """Read the text that `encode` returned."""
        fields = json.loads(text)
        pixels = np.frombuffer(base64.b64decode(fields["thumbnail"]), np.uint8).reshape(THUMBNAIL_PX, THUMBNAIL_PX, 3)
        embedding = np.frombuffer(base64.b64decode(fields["embedding"]), _FLOAT32)
        face = None
        if stored := fields.get("face"):
            grey = np.frombuffer(base64.b64decode(stored["pixels"]), np.uint8).reshape(THUMBNAIL_PX, THUMBNAIL_PX)
            face = FaceThumbnail(tuple(stored["box"]), grey)
        thumbnail = Thumbnail(fields["aspect"], pixels, face)
        return cls(fields["recogniser"], thumbnail, embedding, fields.get("monochrome", False))
