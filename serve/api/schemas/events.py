"""The bodies of the webhook events, for the OpenAPI document. `serve.records.events` stores the events themselves."""

from __future__ import annotations

from typing import Literal

from pydantic import BaseModel, Field

from serve.api.schemas.fields import constant


class _Event(BaseModel):
    id: str = Field(description="The event's id. An event can arrive more than once, always with the same id.")
    object: Literal["event"] = constant("event")
    created_at: int = Field(description="When the event happened, in Unix seconds.")


class VideoEventData(BaseModel):
    """The video that has ended. GET /v1/videos/{video_id} returns its other fields."""

    id: str = Field(description="The video's `id`.")
    likeness: float | None = Field(None, description="The video's `likeness`. It is absent if no clip was generated.")
    verified: bool | None = Field(None, description="The video's `verified`. It is absent if no clip was generated.")
    duplicate_face: bool | None = Field(
        None, description="The video's `duplicate_face`. It is absent if no clip was generated."
    )
    user: str | None = Field(None, description="The request's `user`. It is absent if the request had none.")
    metadata: dict[str, str] | None = Field(
        None, description="The request's `metadata`. It is absent if the request had none."
    )


class VideoEvent(_Event):
    """The event about a video that has ended."""

    type: Literal["video.completed", "video.failed"] = Field(description="The event's name.")
    data: VideoEventData = Field(description="The video.")


class _IdentityData(BaseModel):
    id: str = Field(description="The `id` that the tenant gave the person.")
    identity: str = Field(description="The person's id in model names.")
    revision: int = Field(description="The number of the person's training, counted from 1.")


class TrainingEventData(_IdentityData):
    """The training that has ended. GET /v1/identities/{identity_id} returns the details."""

    model: str | None = Field(description="The person's model name in `identity.ready`, and otherwise null.")


class TrainingEvent(_Event):
    """The event about an enrolled person's training that has ended."""

    type: Literal["identity.ready", "identity.failed", "identity.cancelled"] = Field(description="The event's name.")
    data: TrainingEventData = Field(description="The training.")


class ReviewEventData(_IdentityData):
    """The version that can be reviewed."""

    model: str = Field(description="The model name with the exact version, which a decision needs.")
    clips: int = Field(description="The number of test clips.")
    quality: Literal["fast"] | None = Field(None, description="`fast` for fast test clips, and otherwise absent.")


class ReviewEvent(_Event):
    """The event about a version whose test clips can be reviewed."""

    type: Literal["identity.test_clips_ready"] = Field(description="The event's name.")
    data: ReviewEventData = Field(description="The version.")


EVENTS: dict[str, tuple[type[BaseModel], str]] = {
    "video.completed": (VideoEvent, "A video is finished and can be downloaded."),
    "video.failed": (VideoEvent, "A video has failed or was cancelled. The video's `error` says why."),
    "identity.ready": (TrainingEvent, "A training has published a version, whatever its verdict is."),
    "identity.failed": (TrainingEvent, "A training has failed. The identity's `error` says why."),
    "identity.cancelled": (TrainingEvent, "A training was cancelled."),
    "identity.test_clips_ready": (
        ReviewEvent,
        "A version's test clips can be reviewed. This follows `identity.ready` if the run requires approval.",
    ),
}
"""The body and the description of each event, by its name."""
