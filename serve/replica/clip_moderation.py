"""Moderates sampled frames of a finished clip before it is stored."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from magicid.videos._generation.safeguards import moderate_clip
from magicid.videos.moderation.turns import on_behalf_of
from serve.moderation.checks import Moderation
from serve.schema import Job


@dataclass(frozen=True)
class ClipModeration:
    """Checks `frame_count` evenly spaced frames of each clip, including the first and the last.

    Attributes:
        retry_s: The seconds between two attempts to check a clip during an outage.
        max_wait_s: The seconds after which a waiting clip is dropped and its video is generated again. A clip that can
            never be checked would otherwise occupy its replica forever.
        max_waiting: The replica starts no video while more clips than this wait, because they are kept in its memory.
    """

    moderation: Moderation
    frame_count: int
    retry_s: float = 5.0
    max_wait_s: float = 3600.0
    max_waiting: int = 3

    def check(self, job: Job, frames: np.ndarray) -> str | None:
        """Return the category for which a uint8 clip (frames, height, width, 3) is blocked, or None if it is allowed.

        A rejection is recorded here, so that it counts even if the tenant has cancelled or deleted the video meanwhile.

        Raises:
            ModerationUnavailable: The clip was not checked.
        """
        with on_behalf_of(job.tenant):
            category = moderate_clip(self.moderation.checks.check_frames, frames, self.frame_count)
        if category:
            self.moderation.rejections.record(
                "clip", category, tenant=job.tenant, request_id=job.request_id, subject=job.id, user=job.end_user
            )
        return category
