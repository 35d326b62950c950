"""The bodies that describe, list, cancel and delete videos."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Literal

from pydantic import BaseModel, ConfigDict, Field

from magicid.recipe import Quality
from magicid.videos.prompt_hints import vocabulary_warning
from serve.api.schemas.errors import ModerationDetails
from serve.api.schemas.fields import DeletedVideos, PromptWarning, ShownIn, UnknownWords, constant
from serve.api.schemas.lora import UsedLora
from serve.api.schemas.texts import Name
from serve.api.schemas.video_request import InputReference
from serve.records.rejections import Stage
from serve.schema import (
    FAILED,
    FAST_UNAVAILABLE,
    GENERATION_FAILED,
    LIKENESS_UNKNOWN,
    MODERATION_BLOCKED,
    NOT_VERIFIED,
    PEOPLE_NOT_FOUND,
    PHOTO_REJECTED,
    SOURCE_UNAVAILABLE,
    Job,
    SteeringStatus,
)

FAILURE_MESSAGES = {
    "adapter_unusable": "an adapter version of this video was deleted or is damaged: retry without a version, or with "
    "another version from GET /v1/models",
    "not_consented": "a person in the video was deleted, is blocked, has not consented or has withdrawn consent",
    "not_approved": "an adapter version of this video was rejected or needs approval: retry with an approved version",
    MODERATION_BLOCKED: "the generated clip was rejected by this endpoint's moderation policy: change the prompt",
    GENERATION_FAILED: "the video could not be generated: retry with fewer frames, steering 0 or another lora.scale",
    PEOPLE_NOT_FOUND: "the clip did not show as many people as were asked for: mention each of them in the prompt, as "
    "in 'a woman and a man', or try another seed",
    NOT_VERIFIED: "no clip passed face verification: request more candidates, change the prompt, or omit "
    "require_verified. Training on more photos helps in the long run",
    LIKENESS_UNKNOWN: "this server cannot verify faces for this video: omit require_verified and input_reference",
    PHOTO_REJECTED: "at the video's size, the photo shows another face, or the person's face cannot be verified: "
    "choose a clear photo of the person alone, or another size",
    SOURCE_UNAVAILABLE: "the photo or video to start from was deleted, was replaced or has expired: choose another one",
    FAST_UNAVAILABLE: "this server could not load the LoRA for fast videos: request the quality `standard`, and ask "
    "the operator to look at the server's log",
    "storage_failed": "the finished video could not be stored: retry later",
}
VideoStatus = Literal["queued", "in_progress", "completed", "failed"]


class VideoError(ModerationDetails):
    """The reason why a video failed."""

    code: str = Field(description="A machine-readable code, such as `generation_failed` or `cancelled`.")
    message: str = Field(description="A description of the problem and the next action.")


class PersonLikeness(BaseModel):
    """How closely a video resembles one person."""

    name: str = Field(description="The person's adapter, as `<identity>@<version>`.")
    likeness: float | None = Field(description="The cosine similarity to the person's photos, or null without photos.")
    verified: bool | None = Field(description="Whether the person passed face verification, or null if unknown.")
    duplicate_face: bool | None = Field(
        None, description="Whether the person's face appears more than once at the same time, or null if unknown."
    )


class SourceVideo(BaseModel):
    """The video with which a continuation begins. It may have been deleted since."""

    id: str = Field(description="That video's id.")
    num_frames: int = Field(description="That video's number of frames.")


class ContainedVideo(BaseModel):
    """An earlier video whose frames a joined video contains. It may have been deleted since."""

    id: str = Field(description="That video's id.")
    user: str | None = Field(description="The `user` of that video's request, if it had one.")
    models: list[str] = Field(description="That video's adapters, each as `<base>:<identity>@<version>`.")
    num_frames: int | None = Field(description="Its length, including the videos before it, or null if unknown.")


class VideoContents(BaseModel):
    """Everything that a video shows before its own clip."""

    photo_sha256: str | None = Field(description="The SHA-256 of the photo with which the video begins, if any.")
    videos: list[ContainedVideo] = Field(description="The earlier videos, oldest first.")


class Video(BaseModel):
    """A requested video, which may be queued, in progress, completed or failed. Times are Unix seconds."""

    id: str = Field(description="The video's unique id.")
    object: Literal["video"] = constant("video")
    model: str = Field(description="The model with its resolved version, as `<base>:<identity>@<version>`.")
    status: VideoStatus = Field(
        description="The video's status. A cancelled video is `failed` with the error code `cancelled`."
    )
    progress: int = Field(ge=0, le=100, description="The percentage of denoising steps that are done.")
    created_at: int = Field(description="When the request was accepted, in Unix seconds.")
    completed_at: int | None = Field(None, description="When the video completed or failed, in Unix seconds.")
    expires_at: int | None = Field(None, description="When the video will be deleted, in Unix seconds.")
    error: VideoError | None = Field(None, description="The reason for the failure, or null unless the video failed.")
    prompt: str = Field(description="The prompt, with `{class_word}` replaced and `<lora:...>` tags removed.")
    unknown_words: UnknownWords = []
    prompt_warning: PromptWarning = None
    seconds: str = Field(description="The video's duration in seconds, including the video that it continues.")
    size: str = Field(description="The frame size in pixels, as `WIDTHxHEIGHT`.")
    likeness: float | None = Field(
        None,
        description="The mean cosine similarity between the finished video's faces and the person's photos, measured "
        "by a face recognition model that was not used in training. For several people, this is the lowest value. "
        "An animated photo and a source video's frames do not count. Null if there are no photos to compare with.",
    )
    verified: bool | None = Field(
        None, description="Whether every named person in the video passed face verification, or null if unknown."
    )
    duplicate_face: bool | None = Field(
        None,
        description="Whether a named person's face appears more than once at the same time, or null if unknown. It "
        "covers the same frames as `likeness`, and does not affect `verified`. A mirror image counts too.",
    )
    likenesses: list[PersonLikeness] = Field([], description="The likeness and verification of each entry of `lora`.")
    seed: int = Field(description="The seed of the delivered clip. Until there is one, the requested seed.")
    candidates: int = Field(1, description="The maximum number of candidate clips that was requested.")
    candidates_made: int | None = Field(None, description="The number of candidate clips that were generated.")
    require_verified: bool = Field(False, description="Whether the request required face verification.")
    steering: float = Field(
        0.0,
        description="The strength that was applied to the clip, which is 0 if steering did not move it. While "
        "`steering_status` is null, this is the requested strength.",
    )
    steering_requested: float = Field(0.0, description="The strength in the request, or else the recipe's default.")
    steering_status: SteeringStatus | None = Field(
        None,
        description="`applied`, or why the clip was not steered. `not_requested`: the strength was 0. `no_face`: no "
        "usable face was found at the steps that steer. `no_photos`: the run has no photos of the person. `blend`: "
        "the adapters blend several people. `other_recogniser`: the run embedded the photos with a different model. "
        "`unavailable`: the replica lacks the face models. Null until there is a clip, and for clips that an earlier "
        "version generated.",
    )
    steered_toward: list[str] = Field([], description="The entries of `lora` toward whose people the clip was moved.")
    num_frames: int = Field(description="The number of frames, including those of the video that it continues.")
    fps: int = Field(description="The playback rate in frames per second.")
    quality: Quality = Field("standard", description="The mode in which the video is sampled.")
    num_inference_steps: int = Field(description="The number of denoising steps.")
    guidance_scale: float = Field(description="The guidance scale.")
    negative_prompt: str | None = Field(None, description="The negative prompt, if there is one.")
    lora: list[UsedLora] = Field(
        [], description="All adapters of the video, starting with the one in `model`. Empty for the base model."
    )
    people: list[str | None] = Field(
        [], description="The people from left to right, if the request used `people`. A stranger is null."
    )
    lora_scale: float | None = Field(None, description="The first adapter's strength, or null for the base model.")
    lora_version: str | None = Field(None, description="The first adapter's version, or null for the base model.")
    attempt: int = Field(ge=1, description="Starts at 1 and increases each time the video returns to the queue.")
    queue_position: int | None = Field(None, description="The number of videos ahead of this one. Null unless queued.")
    other_takes: list[str] = Field(
        [], description="The ids of the other videos that the same request created with `n`."
    )
    content_url: str | None = Field(
        None,
        description="A signed link to the completed video, for players that cannot send an API key, such as "
        "`<video src>`. Anyone with the link can download the video for 30 to 60 minutes. Retrieve the video again "
        "for a new link. Append `&variant=thumbnail` to get an image. Viewers have their own rate limit, by "
        "default 3,000 requests per minute for each video, and never use up that of the API key.",
    )
    tenant: str | None = Field(None, description="The tenant that owns the video. Null except for admin keys.")
    user: str | None = Field(None, description="The request's `user`, if it had one.")
    metadata: dict[str, str] = Field({}, description="The request's `metadata`. Empty if it had none.")
    input_reference: InputReference | None = Field(None, description="The photo that the request animates, if any.")
    extended_from: SourceVideo | None = Field(None, description="The video that the request continues, if any.")
    contains: VideoContents | None = Field(
        None, description="The photo and all earlier videos that this video shows. Null for a video from text alone."
    )
    remixed_from_video_id: str | None = Field(None, description="Always null. It exists for the `openai` client.")

    @classmethod
    def from_job(
        cls,
        job: Job,
        queue_position: int | None,
        *,
        other_takes: Sequence[str],
        content_url: str | None,
        tenant: str | None,
        unknown_words: Sequence[str],
    ) -> Video:
        """Build the API response that describes a job's video."""
        error = None
        if job.status == FAILED:
            code = job.error_code or "internal_error"
            message = job.error_message or FAILURE_MESSAGES.get(code, "the video failed")
            stage: Stage | None = "clip" if job.blocked_category else None
            error = VideoError(code=code, message=message, stage=stage, category=job.blocked_category)
        result = job.made
        names = [f"{adapter.target.identity_id}@{adapter.target.version}" for adapter in job.adapters]
        steering_status = result.steering if result else None
        origin: dict[str, BaseModel] = {}
        if (source := job.request.source) and source.kind == "photo":
            origin["input_reference"] = InputReference(file_id=source.id)
        elif source:
            origin["extended_from"] = SourceVideo(id=source.id, num_frames=source.frames)
        return cls.model_validate(
            {
                "id": job.id,
                "model": job.target.model,
                "status": job.status,
                "progress": job.progress,
                "created_at": int(job.created_at),
                "completed_at": job.completed_at and int(job.completed_at),
                "expires_at": job.expires_at and int(job.expires_at),
                "error": error,
                "prompt": job.request.prompt,
                "unknown_words": list(unknown_words),
                "prompt_warning": vocabulary_warning(unknown_words),
                "seconds": job.request.seconds,
                "size": job.request.size,
                "likeness": result and result.likeness,
                "verified": result and result.verified,
                "duplicate_face": result and result.duplicate_face,
                "likenesses": [
                    {
                        "name": name,
                        "likeness": score and score.likeness,
                        "verified": score and score.verified,
                        "duplicate_face": score and score.duplicate_face,
                    }
                    for name, score in zip(names, result.people if result else ())
                ],
                "seed": result.seed if result else job.request.seed,
                "candidates": job.request.candidates,
                "candidates_made": result and result.candidates,
                "require_verified": job.request.require_verified,
                "steering": job.request.steering if steering_status in (None, "applied") else 0.0,
                "steering_requested": job.request.steering,
                "steering_status": steering_status,
                "steered_toward": [names[position] for position in (result.steered if result else ())],
                "num_frames": job.request.total_frames,
                "fps": job.request.fps,
                "quality": job.request.quality,
                "num_inference_steps": job.request.steps,
                "guidance_scale": job.request.guidance_scale,
                "negative_prompt": job.request.negative_prompt,
                "lora": [{"name": name, "scale": adapter.scale} for name, adapter in zip(names, job.adapters)],
                "people": job.request.with_strangers(names[: job.request.people]),
                "lora_scale": job.request.lora_scale if job.target.identity_id else None,
                "lora_version": job.target.version,
                "attempt": job.attempt,
                "queue_position": queue_position,
                "other_takes": list(other_takes),
                "content_url": content_url,
                "tenant": tenant,
                "user": job.end_user,
                "metadata": job.client_metadata or {},
                "contains": job.lineage and asdict(job.lineage),
                **origin,
            }
        )


class VideoList(BaseModel):
    """One page of videos."""

    object: Literal["list"] = constant("list")
    data: list[Video] = Field(description="The videos on this page.")
    first_id: str | None = Field(description="The id of the first video, or null if the page is empty.")
    last_id: str | None = Field(description="The id of the last video. Pass it as `after` to get the next page.")
    has_more: bool = Field(description="Whether another page follows.")


class CancelVideos(BaseModel):
    """Filters for the unfinished videos to cancel. A video must match all given filters."""

    model_config = ConfigDict(extra="forbid")

    ids: list[Name] | None = Field(None, description="Cancel only videos with these ids.")
    status: Literal["queued", "in_progress"] | None = Field(None, description="Cancel only videos with this status.")
    identity: Name | None = Field(
        None, description="Cancel only videos that use this identity's adapter. Your own `id` of a person works too."
    )
    tenant: Name | None = Field(
        None, description="Cancel this tenant's videos instead of your own. This requires an admin key."
    )


class VideosCancelled(BaseModel):
    """The result of cancelling several videos."""

    object: Literal["videos.cancelled"] = constant("videos.cancelled")
    cancelled: int = Field(description="The number of videos that were cancelled.")


class VideoDeleted(BaseModel):
    """Confirmation that a video's database row and files were deleted."""

    id: str = Field(description="The id of the deleted video.")
    object: Literal["video.deleted"] = constant("video.deleted")
    deleted: Literal[True] = constant(True)
    shown_in: ShownIn = []
    deleted_videos: DeletedVideos = []
