"""Derives a person's identity reward and face landmarks from the faces stored with scored clips, without a model.

The identity reward is the cosine similarity to the faces in the person's photos. A clip's `definition` says which face
counts: each frame's largest under "frame", and otherwise the one that matches the person.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid.errors import RewardError
from magicid.recipe.training import FACE_LOSS_FRAMES
from magicid.rewards.identity import by_frame, identity_reward
from magicid.rewards.matching import FrameFaces, landmarks_of, match_person
from magicid.schema import FRAME_DEFINITION, NO_FACE, TRAINED_CLIP, FaceClip, ScoredClip


def with_identity_reward(
    clips: Sequence[ScoredClip], references: Sequence[Sequence[float]] | NDArray[Any]
) -> list[ScoredClip]:
    """Return copies of the clips with their identity reward for one person, by each clip's own `definition`.

    Under the definition "person", the copies also get the person's `presence` and `person_landmarks`.

    Args:
        clips: a clip without embeddings gets a reward of None and a reason in `identity_error`.
        references: one person's unit embeddings (N, D), from the same recogniser.
    """
    known_faces = np.asarray(references, dtype=np.float64)
    scored = []
    for clip in clips:
        if any(clip.embeddings or []):
            try:
                scored.append(_matched(clip, known_faces))
                continue
            except (RewardError, ValueError) as error:
                reason = str(error)
        else:
            reason = NO_FACE if clip.embeddings else "its face embeddings were not computed"
            reason = clip.identity_error or reason
        scored.append(replace(clip, identity_reward=None, identity_error=reason))
    return scored


def with_faces(clips: Sequence[ScoredClip]) -> list[FaceClip]:
    """Return the SFT adapter's clips that show the person in their first frames, for use in the face-identity loss.

    Call `with_identity_reward` first. Otherwise, each frame's largest face is taken to be the person's.
    """
    faces = []
    for clip in sorted(clips, key=lambda clip: clip.clip_id):
        landmarks = (clip.person_landmarks or clip.landmarks or [])[:FACE_LOSS_FRAMES]
        if clip.kind == TRAINED_CLIP and clip.latents_uri and clip.text_uri and any(landmarks):
            faces.append(FaceClip(clip.clip_id, clip.latents_uri, clip.text_uri, landmarks))
    return faces


def _matched(clip: ScoredClip, references: NDArray[np.float64]) -> ScoredClip:
    """Return a clip that has at least one face with the columns that depend on the person."""
    if clip.definition == FRAME_DEFINITION:
        largest = np.array([row for row in clip.embeddings or [] if row is not None], np.float64)
        return replace(clip, identity_reward=identity_reward(largest, references), identity_error=None)
    frames = [_frame_faces(clip, number) for number in range(len(clip.embeddings or []))]
    match = match_person(frames, references, clip.duration_s)
    assert match is not None
    return replace(
        clip,
        identity_reward=match.likeness,
        identity_error=None,
        presence=match.presence,
        person_landmarks=by_frame(landmarks_of(frames, match.faces if match.is_certain else {})),
    )


def _frame_faces(clip: ScoredClip, number: int) -> FrameFaces:
    def stored(largest: list[list[float] | None] | None, others: list[list[list[float]]] | None) -> list[list[float]]:
        first = largest[number] if largest else None
        return [] if first is None else [first, *(others[number] if others else [])]

    embeddings = stored(clip.embeddings, clip.other_embeddings)
    landmarks = stored(clip.landmarks, clip.other_landmarks) or [[np.nan] * 10] * len(embeddings)
    return FrameFaces(np.array(embeddings), np.array(landmarks).reshape(-1, 5, 2))
