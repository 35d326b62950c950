"""Turns a person's photo into the first frame of a video, and checks that this frame shows no one else."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from magicid.clips.framing import crop_around_head
from magicid.clips.label import without_label
from magicid.clips.mp4 import inflate_photo
from magicid.errors import PhotoError
from magicid.people.images.faces import FaceReader

_ACTION = "choose another photo or size"


def first_frame(
    photo_HWC: NDArray[np.uint8],
    height: int,
    width: int,
    faces: FaceReader,
    references_ND: NDArray[np.float32],
    min_similarity: float,
) -> NDArray[np.uint8]:
    """Crop an RGB photo around its largest face, and return it as a uint8 RGB frame (height, width, 3).

    The check sees exactly the pixels that the video model receives. Unlike the check of a training photo, it also
    rejects small faces in the background, because the video would animate them.

    Args:
        references_ND: The unit embeddings of the person's training photos, computed by `faces`.
        min_similarity: The mean cosine similarity with them that the face must reach.

    Raises:
        PhotoError: The frame shows no face, several faces or another person. The error's `code` says which.
    """
    photo_HWC = without_label(photo_HWC)  # The photo may be a frame of a labelled video.
    if detected := faces.detect(photo_HWC):
        photo_HWC, _ = crop_around_head(photo_HWC, detected[0].box, height, width)
    frame: NDArray[np.uint8] = inflate_photo(photo_HWC, 1, height, width)[0]
    detected = faces.detect(frame)
    subject = f"the photo, cropped to {width}x{height},"
    if not detected:
        raise PhotoError(f"{subject} shows no face", _ACTION, "no_face")
    if len(detected) > 1:
        raise PhotoError(f"{subject} shows {len(detected)} faces", _ACTION, "several_faces")
    if (references_ND @ detected[0].embedding).mean() < min_similarity:
        raise PhotoError(f"{subject} does not pass face verification", _ACTION, "different_person")
    return frame
