"""Rates how closely a finished clip resembles people, using a face recogniser that training did not use."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from magicid.errors import MagicIDError
from magicid.models.locations import resolve
from magicid.recipe import Recipe
from magicid.rewards.identity import Face, FloatArray, IdentityReward, identity_reward
from magicid.rewards.matching import MAX_FACES, FrameFaces, match_person
from magicid.schema import FRAME_DEFINITION

RATED_FRAMES = 16  # Frames rated per clip, as for the metric face_sim.


def evaluation_recogniser(recipe: Recipe, cores: int = 0) -> IdentityReward:
    """Load the recipe's `evaluation.identity` on the CPU.

    Args:
        cores: the number of CPU cores, each of which rates its own frames. With 0, frames are rated one at a
            time, with as many threads as PyTorch uses.

    Raises:
        MagicIDError: it is not set, is the training recogniser, or cannot be loaded.
    """
    evaluation = recipe.evaluation
    if evaluation.identity in ("", recipe.rewards.identity):
        raise MagicIDError(
            "evaluation.identity is empty or the training recogniser", "set a separate one in the recipe"
        )
    return IdentityReward.from_pretrained(
        resolve(evaluation.identity),
        detection_size=evaluation.detection_size or recipe.rewards.detection_size,
        detection_threshold=recipe.identities.detection_threshold,
        threads=1 if cores else 0,
        parallel_frames=cores or 1,
    )


def rate_each(
    faces: IdentityReward,
    frames: NDArray[np.uint8],
    photos: Sequence[FloatArray | None],
    definition: str,
    duration_s: float | None,
) -> list[float | None]:
    """Return the cosine similarity of RGB frames (F, H, W, 3) to each person, or 0 if they show no face.

    People are rated separately, so the people of a blend may all match the same face.

    Args:
        photos: each person's photo embeddings (N, D). A person without any gets None.
        definition: the recipe's `rewards.definition`.
    """
    found = faces.detect_all(frames, 1 if definition == FRAME_DEFINITION else MAX_FACES)
    return [None if person is None else rate_faces(found, person, definition, duration_s) for person in photos]


def rate_faces(
    frames: Sequence[Sequence[Face]], photos: FloatArray, definition: str, duration_s: float | None
) -> float:
    """Rate one person as `rate_each` does, given the detected faces of each frame, largest first."""
    if definition == FRAME_DEFINITION:
        largest = [faces[0].embedding for faces in frames if faces]
        return (identity_reward(np.stack(largest), photos) or 0.0) if largest else 0.0
    match = match_person([FrameFaces.of(faces) for faces in frames], photos, duration_s)
    return match.likeness if match else 0.0
