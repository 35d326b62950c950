"""Pydantic models of the API's request and response bodies."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from magicid.operations.prompt_hints import vocabulary_warning
from magicid.recipe import Quality
from magicid.storage import sha256_json
from serve.api.lora import Lora, Loras, UsedLora, flatten_any_of
from serve.api.texts import PLAIN, Name, PlainText, Text, from_json
from serve.catalog import Model
from serve.records.budget import TenantBudget
from serve.records.rejections import Stage
from serve.records.usage import TenantUsage
from serve.schema import (
    FAILED,
    FAST_UNAVAILABLE,
    LIKENESS_UNKNOWN,
    MAX_ADAPTERS,
    MAX_CANDIDATES,
    MAX_PEOPLE,
    MAX_SEED,
    MAX_TAKES,
    MODERATION_BLOCKED,
    NOT_VERIFIED,
    PEOPLE_NOT_FOUND,
    Job,
    SteeringStatus,
)

MAX_PROMPT = 4000  # in characters; text encoders accept only a few hundred tokens
MAX_OVERSHOOT = 4  # a request may exceed the model's length or size by this factor and gets the nearest supported value
MAX_METADATA_KEYS = 16
MAX_METADATA_KEY = 64  # in characters
MAX_METADATA_VALUE = 512  # in characters


def _not_blank(text: str) -> str:
    if not text.strip():
        raise ValueError("must not be blank")
    return text


def _constant(value: str | bool) -> Any:
    """Declare a response field that always has the same value."""
    return Field(value, description=f"Always `{str(value).lower()}`.")


People = Annotated[list[Name], Field(min_length=2, max_length=MAX_PEOPLE), from_json('a list such as ["ada", "bruno"]')]

Metadata = Annotated[
    dict[
        Annotated[str, Field(min_length=1, max_length=MAX_METADATA_KEY), PLAIN],
        Annotated[str, Field(max_length=MAX_METADATA_VALUE), PLAIN],
    ],
    Field(max_length=MAX_METADATA_KEYS),
    from_json('an object of strings such as {"order": "17"}'),
]
UnknownWords = Annotated[
    list[str],
    Field(
        description="The words of the prompt that the video model does not know. They do not cause a rejection. Only "
        "the face world's model has a closed vocabulary, so the list is empty for all other models."
    ),
]
PromptWarning = Annotated[
    str | None, Field(description="A warning for the user about `unknown_words`, or null if there are none.")
]


class CreateVideo(BaseModel):
    """The body of POST /v1/videos. Omitted fields take the defaults that GET /v1/limits reports."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)

    prompt: Annotated[Text, AfterValidator(_not_blank)] = Field(
        max_length=MAX_PROMPT,
        description="A description of the video. `{class_word}` is replaced with the model's `class_word`. A tag "
        "`<lora:NAME:STRENGTH>` is removed from the text and treated as an entry of `lora`.",
    )
    model: Name | None = Field(
        None,
        description="A model from GET /v1/models: `<base>`, `<base>:<identity>` or "
        "`<base>:<identity>@<version or alias>`. The default is the base model. Here and in `people` and `lora`, your "
        "own `id` of an enrolled person works in place of `<identity>`.",
    )
    seconds: Annotated[str, Field(max_length=20, coerce_numbers_to_str=True)] | None = Field(
        None,
        description="The video's duration in seconds. The nearest supported duration at `fps` is used. Values above "
        f"{MAX_OVERSHOOT} times the model's longest duration are rejected.",
    )
    size: Annotated[str, Field(pattern=r"^[0-9]{1,5}x[0-9]{1,5}$")] | None = Field(
        None,
        description="The frame size in pixels, as `WIDTHxHEIGHT`. The nearest supported size is used. Sides above "
        f"{MAX_OVERSHOOT} times the model's longer side are rejected, except in 1280x720, 720x1280, 1792x1024 and "
        "1024x1792.",
    )
    num_frames: int | None = Field(
        None, ge=1, le=100_000, description="The number of frames, of the form 4k+1. An alternative to `seconds`."
    )
    fps: int | None = Field(None, ge=1, le=60, description="The playback rate in frames per second.")
    quality: Quality | None = Field(
        None,
        description="`fast` samples in a few steps with a distillation LoRA, which can reduce motion. It fixes "
        "`num_inference_steps` and `guidance_scale`. If omitted, the server's default applies, but a request that sets "
        "other values for those fields, or a `negative_prompt` that fast mode would ignore, is `standard`.",
    )
    num_inference_steps: int | None = Field(None, ge=1, le=100_000, description="The number of denoising steps.")
    guidance_scale: float | None = Field(
        None, ge=1, le=30, description="The guidance scale. Higher values follow the prompt more closely."
    )
    seed: int | None = Field(None, ge=0, le=MAX_SEED, description="The seed of the initial noise. Random if omitted.")
    n: int = Field(
        1, ge=1, le=MAX_TAKES, description="The number of videos to create. Their seeds count up from `seed`."
    )
    candidates: int = Field(
        1,
        ge=1,
        le=MAX_CANDIDATES,
        description="The maximum number of clips to generate for each video. Generation stops at the first clip that "
        "passes face verification, and the clip with the highest likeness is delivered. Every clip uses GPU time.",
    )
    require_verified: bool = Field(
        False, description="If true, the video fails with `not_verified` unless a clip passes face verification."
    )
    steering: float | None = Field(
        None,
        ge=0,
        le=1,
        description="How strongly the clip is moved toward the person's face during denoising. 0 disables steering.",
    )
    negative_prompt: Annotated[Text, Field(max_length=MAX_PROMPT)] | None = Field(
        None, description="Content to avoid. Accepted only if the video model uses classifier-free guidance."
    )
    lora: Loras | None = Field(
        None,
        description="One adapter or a list of adapters, applied in addition to the one in `model`. A video may use "
        f"at most {MAX_ADAPTERS}. In a multipart body, send JSON text or the fields `lora[name]` and `lora[scale]`.",
        json_schema_extra=flatten_any_of,
    )
    people: People | None = Field(
        None,
        description="The people to show side by side, from left to right, each as `<identity>` or "
        "`<identity>@<version or alias>`. Use this instead of naming a person in `model`. Styles still go in `lora`.",
    )
    webhook_url: Annotated[Text, Field(min_length=1, max_length=2000)] | None = Field(
        None, description="A URL that receives a signed webhook when the video completes or fails."
    )
    user: Annotated[PlainText, Field(min_length=1, max_length=256)] | None = Field(
        None,
        description="Your id for the user who asked for the video, by which the operator can trace misuse. It stays in "
        "the audit log permanently, so send an opaque id and no name or email address.",
    )
    metadata: Metadata | None = Field(
        None,
        description=f"Your own data about the video: at most {MAX_METADATA_KEYS} keys of up to {MAX_METADATA_KEY} "
        f"characters, with strings of up to {MAX_METADATA_VALUE} characters as values. The video and its webhook "
        "return it, and it is deleted with the video.",
    )

    def sha256(self) -> str:
        """Return a hash of the fields, which does not depend on the media type in which they were sent."""
        return sha256_json(self.model_dump(mode="json", exclude_none=True))

    @property
    def loras(self) -> list[Lora]:
        """The `lora` field, normalized to a list."""
        return self.lora if isinstance(self.lora, list) else [self.lora] if self.lora else []

    @model_validator(mode="before")
    @classmethod
    def _known_fields(cls, value: Any) -> Any:
        """Reject unknown fields and misplaced booleans with clearer messages than pydantic's, and drop null fields."""
        if not isinstance(value, dict):
            raise ValueError("must be a JSON object")
        for name, item in value.items():
            if name not in cls.model_fields:
                raise ValueError(f"unknown field {str(name)[:60]!r}; valid fields are {', '.join(cls.model_fields)}")
            if isinstance(item, bool) and name != "require_verified":  # pydantic would read true as 1
                raise ValueError(f"{name} must not be {str(item).lower()}")
        # null is the same as omitting the field
        return {name: item for name, item in value.items() if item is not None}


class ModerationDetails(BaseModel):
    """The fields that an object has only if its `code` is `moderation_blocked`."""

    stage: Stage | None = Field(
        None, description="Only with `moderation_blocked`: what was rejected.", exclude_if=lambda value: value is None
    )
    category: str | None = Field(
        None,
        description="Only with `moderation_blocked`: the category of the operator's policy.",
        exclude_if=lambda value: value is None,
    )


class VideoError(ModerationDetails):
    """The reason why a video failed."""

    code: str = Field(description="A machine-readable code, such as `generation_failed` or `cancelled`.")
    message: str = Field(description="A description of the problem and the next action.")


class PersonLikeness(BaseModel):
    """How closely a video resembles one person."""

    name: str = Field(description="The person's adapter, as `<identity>@<version>`.")
    likeness: float | None = Field(description="The cosine similarity to the person's photos, or null without photos.")
    verified: bool | None = Field(description="Whether the person passed face verification, or null if unknown.")


class Video(BaseModel):
    """A requested video, which may be queued, in progress, completed or failed. Times are Unix seconds."""

    id: str = Field(description="The video's unique id.")
    object: Literal["video"] = _constant("video")
    model: str = Field(description="The model with its resolved version, as `<base>:<identity>@<version>`.")
    status: Literal["queued", "in_progress", "completed", "failed"] = Field(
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
    seconds: str = Field(description="The video's duration in seconds.")
    size: str = Field(description="The frame size in pixels, as `WIDTHxHEIGHT`.")
    likeness: float | None = Field(
        None,
        description="The mean cosine similarity between the finished video's faces and the person's photos, measured "
        "by a face recognition model that was not used in training. For several people, this is the lowest value. "
        "Null if there are no photos to compare with.",
    )
    verified: bool | None = Field(
        None, description="Whether every person in the video passed face verification, or null if unknown."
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
    num_frames: int = Field(description="The number of frames.")
    fps: int = Field(description="The playback rate in frames per second.")
    quality: Quality = Field("standard", description="The mode in which the video is sampled.")
    num_inference_steps: int = Field(description="The number of denoising steps.")
    guidance_scale: float = Field(description="The guidance scale.")
    negative_prompt: str | None = Field(None, description="The negative prompt, if there is one.")
    lora: list[UsedLora] = Field(
        [], description="All adapters of the video, starting with the one in `model`. Empty for the base model."
    )
    people: list[str] = Field([], description="The people from left to right, if the request used `people`.")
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
        "for a new link. Append `&variant=thumbnail` to get an image.",
    )
    tenant: str | None = Field(None, description="The tenant that owns the video. Null except for admin keys.")
    user: str | None = Field(None, description="The request's `user`, if it had one.")
    metadata: dict[str, str] = Field({}, description="The request's `metadata`. Empty if it had none.")
    remixed_from_video_id: None = Field(None, description="Always null. It exists for the `openai` client.")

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
        result, names = job.made, [f"{adapter.target.identity_id}@{adapter.target.version}" for adapter in job.adapters]
        steering_status = result.steering if result else None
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
                "likenesses": [
                    {"name": name, "likeness": score and score.likeness, "verified": score and score.verified}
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
                "num_frames": job.request.frames,
                "fps": job.request.fps,
                "quality": job.request.quality,
                "num_inference_steps": job.request.steps,
                "guidance_scale": job.request.guidance_scale,
                "negative_prompt": job.request.negative_prompt,
                "lora": [{"name": name, "scale": adapter.scale} for name, adapter in zip(names, job.adapters)],
                "people": names[: job.request.people],
                "lora_scale": job.request.lora_scale if job.target.identity_id else None,
                "lora_version": job.target.version,
                "attempt": job.attempt,
                "queue_position": queue_position,
                "other_takes": list(other_takes),
                "content_url": content_url,
                "tenant": tenant,
                "user": job.end_user,
                "metadata": job.client_metadata or {},
            }
        )


FAILURE_MESSAGES = {
    "adapter_unusable": "an adapter version of this video was deleted or is damaged: retry without a version, or with "
    "another version from GET /v1/models",
    "not_consented": "a person in the video was deleted, is blocked, has not consented or has withdrawn consent",
    MODERATION_BLOCKED: "the generated clip was rejected by this endpoint's moderation policy: change the prompt",
    "generation_failed": "the video could not be generated: retry with fewer frames, steering 0 or another lora.scale",
    PEOPLE_NOT_FOUND: "the clip did not show as many people as were asked for: mention each of them in the prompt, as "
    "in 'a woman and a man', or try another seed",
    NOT_VERIFIED: "no clip passed face verification: request more candidates, change the prompt, or omit "
    "require_verified. Training on more photos helps in the long run",
    LIKENESS_UNKNOWN: "this server cannot verify faces for this video: omit require_verified",
    FAST_UNAVAILABLE: "this server could not load the LoRA for fast videos: request the quality `standard`, and ask "
    "the operator to look at the server's log",
    "storage_failed": "the finished video could not be stored: retry later",
}


class VideoDefaults(BaseModel):
    """The values that POST /v1/videos uses for omitted fields."""

    num_frames: int = Field(description="The default number of frames.")
    fps: int = Field(description="The default playback rate in frames per second.")
    size: str = Field(description="The default frame size in pixels, as `WIDTHxHEIGHT`.")
    num_inference_steps: int = Field(description="The default number of denoising steps.")
    guidance_scale: float = Field(description="The default guidance scale.")
    candidates: int = Field(1, description="The default number of candidate clips.")
    steering: float = Field(0.0, description="The default steering strength.")
    quality: Quality = Field("standard", description="The default quality, to which the steps and the guidance refer.")


class QualitySettings(BaseModel):
    """The default sampling settings of one quality. Those of `fast` cannot be changed."""

    num_inference_steps: int = Field(description="The number of denoising steps.")
    guidance_scale: float = Field(description="The guidance scale.")
    negative_prompt: bool = Field(description="Whether `negative_prompt` has an effect at that guidance scale.")


class VideoLimits(BaseModel):
    """The values that POST /v1/videos accepts on this endpoint."""

    object: Literal["video.limits"] = _constant("video.limits")
    num_frames: list[int] = Field(description="All supported values of `num_frames`.")
    max_inference_steps: int = Field(description="The maximum of `num_inference_steps`.")
    max_takes: int = Field(description="The maximum of `n`. The tenant's limit on unfinished videos also applies.")
    max_candidates: int = Field(description="The maximum of `candidates`.")
    max_adapters: int = Field(description="The maximum number of adapters per video, including the one in `model`.")
    max_people: int = Field(description="The maximum length of `people`.")
    negative_prompt: bool = Field(description="Whether `negative_prompt` has an effect at the default guidance scale.")
    qualities: list[Quality] = Field(description="The values of `quality` that this server offers.")
    by_quality: dict[Quality, QualitySettings] = Field(description="The sampling settings of each of them.")
    defaults: VideoDefaults = Field(description="The values used for omitted fields.")
    example_prompts: list[str] = Field(
        description="Prompts that the video model understands. Each contains `{class_word}` for the person."
    )


class Prompt(BaseModel):
    """The body of POST /v1/prompts/length."""

    model_config = ConfigDict(extra="forbid")

    prompt: Annotated[Text, Field(max_length=MAX_PROMPT, description="The text whose tokens are counted.")]


class PromptLength(BaseModel):
    """The length of a prompt in tokens. POST /v1/videos rejects a prompt that exceeds the limit."""

    object: Literal["prompt.length"] = _constant("prompt.length")
    tokens: int = Field(description="The number of tokens in the prompt.")
    limit: int = Field(description="The maximum number of tokens that the video model accepts.")
    unknown_words: UnknownWords = []
    prompt_warning: PromptWarning = None


class VideoList(BaseModel):
    """One page of videos."""

    object: Literal["list"] = _constant("list")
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

    object: Literal["videos.cancelled"] = _constant("videos.cancelled")
    cancelled: int = Field(description="The number of videos that were cancelled.")


class VideoDeleted(BaseModel):
    """Confirmation that a video's database row and files were deleted."""

    id: str = Field(description="The id of the deleted video.")
    object: Literal["video.deleted"] = _constant("video.deleted")
    deleted: Literal[True] = _constant(True)


class IdentityDeleted(BaseModel):
    """Confirmation that a person was deleted, with a summary of the removed data."""

    id: str = Field(description="The id of the deleted identity.")
    object: Literal["identity.deleted"] = _constant("identity.deleted")
    deleted: Literal[True] = _constant(True)
    status: Literal["pending", "complete"] = Field(
        "complete",
        description="`pending` while a training job can still write files of the person. The deletion then finishes by "
        "itself, and repeating the request shows its status.",
    )
    adapters: list[str] = Field(description="The adapter versions that were deleted.")
    files: int = Field(description="The number of photos, embeddings, training files and clips removed from the run.")
    videos: int = Field(description="The number of videos that were deleted, across all tenants.")
    photos_elsewhere: bool = Field(
        description="Whether another identity that this key may use was trained on the same photos. Its copies remain. "
        "The operator's audit log names all such identities, of any tenant."
    )
    pushed_to: list[str] = Field(description="The locations that the adapters were pushed to. Delete those copies too.")


class ModelList(BaseModel):
    """The models that an API key may use."""

    object: Literal["list"] = _constant("list")
    data: list[Model] = Field(description="The base model, followed by one model for each identity.")


class UsageList(BaseModel):
    """Usage totals over a range of days. An admin key gets every tenant's totals, and other keys get only their own."""

    object: Literal["list"] = _constant("list")
    start_date: date = Field(description="The first day of the range in UTC, inclusive.")
    end_date: date = Field(description="The last day of the range in UTC, inclusive.")
    data: list[TenantUsage] = Field(description="The totals of each tenant over the range.")
    budgets: list[TenantBudget] = Field(
        description="The current month's budget of each tenant that has one, regardless of the requested range."
    )


class Health(BaseModel):
    """Confirmation that the API accepts requests."""

    status: Literal["ok"] = _constant("ok")


class Ready(BaseModel):
    """Confirmation that the endpoint can generate videos, either now or after it starts a replica on demand."""

    status: Literal["ready"] = _constant("ready")
    replicas: int = Field(description="The number of running GPU replicas.")
    detail: str | None = Field(None, description="An explanation if the endpoint is ready without any replica.")


class ErrorDetail(ModerationDetails):
    """The details of a rejected or failed request."""

    message: str = Field(description="A description of the problem and the next action.")
    type: str = Field(description="The error category of the OpenAI API, such as `invalid_request_error`.")
    param: str | None = Field(description="The field or parameter that caused the error, if any.")
    code: str | None = Field(description="A machine-readable code, such as `model_not_found`.")


class ErrorBody(BaseModel):
    """The body of every error response."""

    error: ErrorDetail = Field(description="The details of the error.")
