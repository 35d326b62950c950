"""Fills in the columns of the built-in rewards from a clip's pixels.

Under `FRAME_DEFINITION`, the paper's definition of the rewards, only each frame's largest face counts. The other
definitions also store smaller faces, to find the person among them. A clip's still copy repeats its first frame.

`frames` are the uint8 RGB frames (F, H, W, 3) of the clip's stored MP4. This module imports no model library.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from magicid._faults import Rejection
from magicid.errors import RewardError
from magicid.rewards.still_copies import still_frames
from magicid.schema import FRAME_DEFINITION, NO_FACE, STATIC_CLIP, ScoredClip

if TYPE_CHECKING:
    from magicid.rewards.dynamics import MotionReward
    from magicid.rewards.identity import IdentityReward
    from magicid.rewards.semantics import SemanticsReward


class _NoFace(RewardError, Rejection):
    """No frame of a clip shows a face."""


def with_embeddings(
    clip: ScoredClip, frames: NDArray[np.uint8], model: IdentityReward, fps: float | None = None
) -> ScoredClip:
    """Return the clip with the embeddings and landmarks of the faces that its `definition` needs.

    `fps` is the clip's frame rate, by which a brief absence of the person is measured.

    Raises:
        RewardError: No frame shows a face.
    """
    from magicid.rewards.matching import MAX_FACES

    limit = 1 if clip.definition == FRAME_DEFINITION else MAX_FACES
    found = model.detect_all(frames[:1] if clip.kind == STATIC_CLIP else frames, limit)  # A photo's frames are equal.
    if not any(found):
        raise _NoFace(NO_FACE, "nothing to do: the clip is not used")
    others = [faces[1:] for faces in found]
    has_others = any(others)
    return replace(
        clip,
        embeddings=[faces[0].embedding.tolist() if faces else None for faces in found],
        landmarks=[faces[0].landmarks.ravel().tolist() if faces else None for faces in found],
        other_embeddings=[[face.embedding.tolist() for face in faces] for faces in others] if has_others else None,
        other_landmarks=[[f.landmarks.ravel().tolist() for f in faces] for faces in others] if has_others else None,
        duration_s=len(frames) / fps if fps else None,
    )


def with_motion(clip: ScoredClip, frames: NDArray[np.uint8], model: MotionReward) -> ScoredClip:
    """Return the clip with its motion reward, in pixels per frame, and with the result of the search for cuts.

    A repeated photo does not move. Only the paper's definition measures it, because that definition counts the VAE's
    flicker, and static pairs compare this reward with that of generated clips.
    """
    if clip.kind == STATIC_CLIP and model.definition != FRAME_DEFINITION:
        return replace(clip, motion_reward=0.0, has_cut=False)
    motion = model.measure(frames)
    return replace(clip, motion_reward=motion.reward, has_cut=motion.has_cut, moving_area=motion.area)


def with_semantics(
    clip: ScoredClip, frames: NDArray[np.uint8], fps: int, model: SemanticsReward, rates_still_copies: bool = True
) -> ScoredClip:
    """Return the clip with its prompt reward (1 to 10), and if `rates_still_copies` with its still copy's."""
    clip = replace(clip, semantics_reward=model.score(frames, clip.prompt, fps))
    if not (clip.still_uri and rates_still_copies):
        return clip
    return replace(clip, still_semantics=model.score(still_frames(frames), clip.prompt, fps))
