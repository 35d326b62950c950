"""Fills in a clip's reward columns from its pixels, for the training job and for the laboratory.

`frames` are the uint8 RGB frames (F, H, W, 3) of the clip's stored MP4. `magicid.recipe.needed.rewarded` says which
kinds of clip get which reward. This module does not import torch, so a process that only scores faces starts quickly.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from magicid.errors import RewardError
from magicid.rewards.identity import IdentityReward, by_frame
from magicid.schema import STATIC_CLIP, ScoredClip

if TYPE_CHECKING:
    from magicid.rewards.dynamics import MotionReward
    from magicid.rewards.semantics import SemanticsReward


def with_embeddings(clip: ScoredClip, frames: NDArray[np.uint8], model: IdentityReward) -> ScoredClip:
    """Return the clip with each frame's face embedding and landmarks. Raises RewardError if no frame shows a face."""
    faces = model.largest(frames[:1] if clip.kind == STATIC_CLIP else frames)  # A photo clip's frames are all equal.
    if np.isnan(faces[0]).all():
        raise RewardError("no face was found in any frame", "nothing to do: the clip is not used")
    embeddings, landmarks = map(by_frame, faces)
    return replace(clip, embeddings=embeddings, landmarks=landmarks)


def with_motion(clip: ScoredClip, frames: NDArray[np.uint8], model: MotionReward) -> ScoredClip:
    """Return the clip with its motion reward, in pixels per frame."""
    return replace(clip, motion_reward=model.score(frames))


def with_semantics(clip: ScoredClip, frames: NDArray[np.uint8], fps: int, model: SemanticsReward) -> ScoredClip:
    """Return the clip with its prompt reward (1 to 10), and with that of its still copy if it has one."""
    still = np.repeat(frames[:1], len(frames), axis=0)
    return replace(
        clip,
        semantics_reward=model.score(frames, clip.prompt, fps),
        still_semantics=model.score(still, clip.prompt, fps) if clip.still_uri else None,
    )
