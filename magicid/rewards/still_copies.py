"""Builds still copies, which repeat a clip's first frame, and decides how much motion counts as moving.

A still copy is the loser of a preference pair, so that training favours clips that move.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

import numpy as np
from numpy.typing import NDArray

from magicid.schema import STILL_CLIP, ScoredClip

# A clip does not really move if its motion reward is below either limit. Both are estimates.
MIN_MOTION = 0.02  # In pixels per frame, for frames with a shorter side of up to `_SMALL_SIDE` pixels.
MIN_MOTION_FRACTION = 0.1  # Of the median of the person's clips.
_SMALL_SIDE = 160  # In larger frames, the flow that remains of a camera's motion grows with the side.


def still_frames(frames: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return the frames (F, H, W, 3) of a clip's still copy."""
    return np.repeat(frames[:1], len(frames), axis=0)


def with_stills(clips: Sequence[ScoredClip]) -> list[ScoredClip]:
    """Return the clips, followed by a still copy of each clip that has a `still_uri`.

    A still copy repeats the clip's first frame, so its motion reward is 0. `with_identity_reward` computes its identity
    reward from the first frame's face embedding.
    """
    return [*clips, *(_still(clip) for clip in clips if clip.still_uri)]


def _still(clip: ScoredClip) -> ScoredClip:
    return ScoredClip(
        clip_id=f"{clip.clip_id}-still",
        kind=STILL_CLIP,
        identity_id=clip.identity_id,
        method="still",
        prompt_id=clip.prompt_id,
        prompt=clip.prompt,
        seed=clip.seed,
        latents_uri=clip.still_uri,
        text_uri=clip.text_uri,
        source_id=clip.clip_id,
        embeddings=(clip.embeddings or [])[:1],
        other_embeddings=clip.other_embeddings and clip.other_embeddings[:1],
        definition=clip.definition,
        motion_reward=0.0,
        semantics_reward=clip.still_semantics,
        semantics_error=clip.semantics_error,
        extra_rewards=clip.still_extra_rewards,
        extra_features=clip.still_extra_features,
        extra_errors=clip.extra_errors,
    )


def least_motion(clips: Sequence[ScoredClip], shorter_side: int) -> float:
    """Return the motion reward, in pixels per frame, from which one of a person's clips counts as moving."""
    typical = median([clip.motion_reward or 0.0 for clip in clips] or [0.0])
    return max(MIN_MOTION * max(1.0, shorter_side / _SMALL_SIDE), MIN_MOTION_FRACTION * typical)
