"""Applies a moderation policy to a video's prompt and clip, and waits out an outage of the service."""

from __future__ import annotations

import numpy as np

from magicid._faults import retry_outages
from magicid.videos._generation.policy_checks import PolicyChecks
from magicid.videos._generation.request import MODERATION_BLOCKED, VideoRejected
from magicid.videos._generation.safeguards import moderate_clip


def require_allowed_prompt(policy: PolicyChecks, prompt: str) -> None:
    """Raise VideoRejected if the policy blocks the prompt, or ModerationUnavailable if it cannot be checked."""
    _reject_if_blocked("prompt", retry_outages(lambda: policy.check_text(prompt)))


def require_allowed_clip(policy: PolicyChecks, frames: np.ndarray) -> None:
    """Check uint8 RGB frames (F, H, W, 3), with the errors of `require_allowed_prompt`."""
    _reject_if_blocked("clip", retry_outages(lambda: moderate_clip(policy.check_frames, frames)))


def _reject_if_blocked(content: str, category: str | None) -> None:
    if category:
        problem = f"the {content} was rejected by the moderation policy, as {category}"
        raise VideoRejected(problem, "change the prompt", MODERATION_BLOCKED)
