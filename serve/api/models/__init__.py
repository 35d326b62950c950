"""Pydantic models of the API's request and response bodies."""

from serve.api.models.errors import ErrorBody, ModerationDetails
from serve.api.models.health import Health, Ready
from serve.api.models.identities import IdentityDeleted, ModelList
from serve.api.models.limits import Prompt, PromptLength, QualitySettings, VideoDefaults, VideoLimits
from serve.api.models.usage import UsageList
from serve.api.models.video_request import MAX_OVERSHOOT, CreateVideo
from serve.api.models.videos import FAILURE_MESSAGES, CancelVideos, Video, VideoDeleted, VideoList, VideosCancelled

__all__ = [
    "FAILURE_MESSAGES", "MAX_OVERSHOOT", "CancelVideos", "CreateVideo", "ErrorBody", "Health", "IdentityDeleted",
    "ModelList", "ModerationDetails", "Prompt", "PromptLength", "QualitySettings", "Ready", "UsageList", "Video",
    "VideoDefaults", "VideoDeleted", "VideoLimits", "VideoList", "VideosCancelled",
]  # fmt: skip
