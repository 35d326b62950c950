"""Pydantic models of the API's request and response bodies."""

from serve.api.schemas.errors import ErrorBody, ErrorDetail, ModerationDetails
from serve.api.schemas.fields import PromptWarning, UnknownWords
from serve.api.schemas.health import Health, Ready
from serve.api.schemas.identities import IdentityDeleted, ModelList
from serve.api.schemas.limits import Prompt, PromptLength, QualitySettings, VideoDefaults, VideoLimits
from serve.api.schemas.usage import UsageList
from serve.api.schemas.video_request import (
    MAX_METADATA_KEY,
    MAX_METADATA_KEYS,
    MAX_METADATA_VALUE,
    MAX_OVERSHOOT,
    MAX_PROMPT,
    CreateVideo,
    ExtendVideo,
    Metadata,
    People,
)
from serve.api.schemas.videos import (
    FAILURE_MESSAGES,
    CancelVideos,
    PersonLikeness,
    Video,
    VideoDeleted,
    VideoError,
    VideoList,
    VideosCancelled,
)

__all__ = [
    "FAILURE_MESSAGES",
    "MAX_METADATA_KEY",
    "MAX_METADATA_KEYS",
    "MAX_METADATA_VALUE",
    "MAX_OVERSHOOT",
    "MAX_PROMPT",
    "CancelVideos",
    "CreateVideo",
    "ErrorBody",
    "ErrorDetail",
    "ExtendVideo",
    "Health",
    "IdentityDeleted",
    "Metadata",
    "ModelList",
    "ModerationDetails",
    "People",
    "PersonLikeness",
    "Prompt",
    "PromptLength",
    "PromptWarning",
    "QualitySettings",
    "Ready",
    "UnknownWords",
    "UsageList",
    "Video",
    "VideoDefaults",
    "VideoDeleted",
    "VideoError",
    "VideoLimits",
    "VideoList",
    "VideosCancelled",
]
