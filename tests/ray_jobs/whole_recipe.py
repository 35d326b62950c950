"""Takes one person through all stages of a recipe."""

from __future__ import annotations

from pathlib import Path

from magicid.schema import Clip, ScoredClip
from ray_jobs.clips.stages import ClipStage
from ray_jobs.runtime.ray_data import pack_block, unpack_block

PHOTO = Path(__file__).parent.parent.parent / "examples" / "identities" / "ada" / "01.png"


def through(stage: ClipStage, clips: list[ScoredClip] | list[Clip]) -> list[ScoredClip]:
    """Pass clips through one stage, as Ray Data would."""
    return unpack_block(stage(pack_block(clips)))
