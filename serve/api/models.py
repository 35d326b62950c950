"""The bodies of the HTTP API, as typed models: what a client may send, and what it is answered."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from serve.api.lora import Lora, Loras, UsedLora, in_one_list
from serve.api.texts import Name, Text, from_json
from serve.catalog import Model
from serve.records.budget import TenantBudget
from serve.records.usage import TenantUsage
from serve.schema import (
    FAILED,
    LIKENESS_UNKNOWN,
    MAX_ADAPTERS,
    MAX_CANDIDATES,
    MAX_PEOPLE,
    MAX_SEED,
    MAX_TAKES,
    NOT_VERIFIED,
    PEOPLE_NOT_FOUND,
    Job,
    SteeringStatus,
)

MAX_PROMPT = 4000  # characters; text encoders read a few hundred tokens
MOST_BEYOND = 4  # times the model's longest clip, and its longer side, may be asked for; the nearest is made


def _not_blank(text: str) -> str:
    if not text.strip():
        raise ValueError("must say something")
    return text


People = Annotated[list[Name], Field(min_length=2, max_length=MAX_PEOPLE), from_json('a list such as ["ada", "bruno"]')]


class CreateVideo(BaseModel):
    """The body of POST /v1/videos. What is left out takes the base model's own setting."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)

    prompt: Annotated[Text, AfterValidator(_not_blank)] = Field(
        max_length=MAX_PROMPT,
        description="what happens. `{class_word}` stands for the model's `class_word`; `<lora:NAME:STRENGTH>` is read "
        "as an entry of `lora`",
    )
    model: Name | None = Field(
        None, description="`<base>`, `<base>:<identity>` or `<base>:<identity>@<version or alias>` of GET /v1/models"
    )
    seconds: Annotated[str, Field(max_length=20, coerce_numbers_to_str=True)] | None = Field(
        None,
        description="length of the clip. The nearest that the model makes at `fps` is made and answered; more than "
        f"{MOST_BEYOND} times its longest is refused",
    )
    size: Annotated[str, Field(pattern=r"^[0-9]{1,5}x[0-9]{1,5}$")] | None = Field(
        None,
        description="WIDTHxHEIGHT in px. The nearest that the model makes is made and answered; more than "
        f"{MOST_BEYOND} times its longer side is refused, but for 1280x720, 720x1280, 1792x1024 and 1024x1792",
    )
    num_frames: int | None = Field(None, ge=1, le=100_000, description="4k+1; an alternative to `seconds`")
    fps: int | None = Field(None, ge=1, le=60, description="frames shown per second")
    num_inference_steps: int | None = Field(None, ge=1, le=100_000, description="denoising steps")
    guidance_scale: float | None = Field(None, ge=1, le=30)
    seed: int | None = Field(None, ge=0, le=MAX_SEED, description="of the initial noise; drawn when left out")
    n: int = Field(
        1, ge=1, le=MAX_TAKES, description="takes: videos that differ in their seed, which counts up from `seed`"
    )
    candidates: int = Field(
        1,
        ge=1,
        le=MAX_CANDIDATES,
        description="so many clips are made at most for one video, until one is verified as the person; the likest is "
        "delivered. Each takes its time",
    )
    require_verified: bool = Field(False, description="fail with `not_verified` rather than deliver another face")
    steering: float | None = Field(
        None,
        ge=0,
        le=1,
        description="how far the clip is moved toward the person while it is made; 0: not at all",
    )
    negative_prompt: Annotated[Text, Field(max_length=MAX_PROMPT)] | None = Field(
        None, description="what to keep away from; only where the base model runs with classifier-free guidance"
    )
    lora: Loras | None = Field(
        None,
        description="an adapter, or a list of several that are added to that of `model`: at most "
        f"{MAX_ADAPTERS} on one video. In multipart the JSON text, or the fields `lora[name]` and `lora[scale]`",
        json_schema_extra=in_one_list,
    )
    people: People | None = Field(
        None,
        description="who is in the clip, from left to right, each as in `model` without the base's name: `ada` or "
        "`ada@<version or alias>`. In place of a person in `model`; styles stay in `lora`",
    )
    webhook_url: Annotated[Text, Field(min_length=1, max_length=2000)] | None = Field(
        None, description="told, signed, when the video is done"
    )

    @property
    def loras(self) -> list[Lora]:
        """`lora` as a list."""
        return self.lora if isinstance(self.lora, list) else [self.lora] if self.lora else []

    @model_validator(mode="before")
    @classmethod
    def _known_fields(cls, value: Any) -> Any:
        """Clearer words than pydantic's for what clients get wrong most."""
        if not isinstance(value, dict):
            raise ValueError("must be a JSON object")
        for name, given in value.items():
            if name not in cls.model_fields:
                raise ValueError(f"unknown field {str(name)[:60]!r}; known are {', '.join(cls.model_fields)}")
            if isinstance(given, bool) and name != "require_verified":  # pydantic would read true as 1
                raise ValueError(f"{name} must not be {str(given).lower()}")
        return {name: given for name, given in value.items() if given is not None}  # null is what was left out


class VideoError(BaseModel):
    """Why a video failed; `cancelled` when its owner stopped it."""

    code: str
    message: str


class PersonLikeness(BaseModel):
    """How much a video is one person."""

    name: str = Field(description="`<identity>@<version>`")
    likeness: float | None
    verified: bool | None


class Video(BaseModel):
    """One video, in whatever state. Times are Unix seconds."""

    id: str
    object: Literal["video"] = "video"
    model: str = Field(description="with the version that made it: `<base>:<identity>@<version>`")
    status: Literal["queued", "in_progress", "completed", "failed"]
    progress: int = Field(ge=0, le=100, description="denoising steps done, in per cent")
    created_at: int
    completed_at: int | None = None
    expires_at: int | None = None
    error: VideoError | None = None
    prompt: str
    seconds: str
    size: str
    likeness: float | None = Field(
        None,
        description="of a finished video: mean cosine of its faces and the person's photos, by a recogniser that no "
        "adapter was trained with; of several people the least. Null where there are no photos to compare with",
    )
    verified: bool | None = Field(None, description="whether that recogniser takes it for the person, or all people")
    likenesses: list[PersonLikeness] = Field([], description="the same for each adapter of `lora`")
    seed: int = Field(description="of the clip that was delivered")
    candidates: int = Field(1, description="as asked for")
    candidates_made: int | None = Field(None, description="clips that were made for this video")
    require_verified: bool = False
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
    num_frames: int
    fps: int
    num_inference_steps: int
    guidance_scale: float
    negative_prompt: str | None = None
    lora: list[UsedLora] = Field([], description="all adapters, that of `model` first; empty for the base model alone")
    people: list[str] = Field([], description="who was asked for, from left to right, where there are several")
    lora_scale: float | None = Field(None, description="of the first adapter; null for the base model alone")
    lora_version: str | None = Field(None, description="of the first adapter")
    attempt: int = Field(ge=1, description="one more each time a lost worker's video went back to the queue")
    queue_position: int | None = Field(None, description="how many are before it; null unless queued")
    other_takes: list[str] = Field([], description="ids of the other videos that the same POST made, with `n`")
    content_url: str | None = Field(
        None,
        description="the finished clip for players that send no key, such as `<video src>`: whoever has this link sees "
        "the clip, for half an hour or more. Ask again for a new one; `&variant=thumbnail` makes it a picture",
    )
    tenant: str | None = Field(None, description="whose it is; for admins' keys, null for others")
    remixed_from_video_id: None = Field(None, description="of the convention: no video is made from another here")

    @classmethod
    def of(
        cls,
        job: Job,
        queue_position: int | None,
        *,
        other_takes: Sequence[str],
        content_url: str | None,
        tenant: str | None,
    ) -> Video:
        """The public view of a record."""
        error = None
        if job.status == FAILED:
            code = job.error_code or "internal_error"
            error = VideoError(code=code, message=job.error_message or REASONS.get(code, "the video failed"))
        made, names = job.made, [f"{each.target.identity_id}@{each.target.version}" for each in job.adapters]
        steering_status = made.steering if made else None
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
                "seconds": job.request.seconds,
                "size": job.request.size,
                "likeness": made and made.likeness,
                "verified": made and made.verified,
                "likenesses": [
                    {"name": name, "likeness": found and found.likeness, "verified": found and found.verified}
                    for name, found in zip(names, made.people if made else ())
                ],
                "seed": made.seed if made else job.request.seed,
                "candidates": job.request.candidates,
                "candidates_made": made and made.candidates,
                "require_verified": job.request.require_verified,
                "steering": job.request.steering if steering_status in (None, "applied") else 0.0,
                "steering_requested": job.request.steering,
                "steering_status": steering_status,
                "steered_toward": [names[position] for position in (made.steered if made else ())],
                "num_frames": job.request.frames,
                "fps": job.request.fps,
                "num_inference_steps": job.request.steps,
                "guidance_scale": job.request.guidance_scale,
                "negative_prompt": job.request.negative_prompt,
                "lora": [{"name": name, "scale": each.scale} for name, each in zip(names, job.adapters)],
                "people": names[: job.request.people],
                "lora_scale": job.request.lora_scale if job.target.identity_id else None,
                "lora_version": job.target.version,
                "attempt": job.attempt,
                "queue_position": queue_position,
                "other_takes": list(other_takes),
                "content_url": content_url,
                "tenant": tenant,
            }
        )


REASONS = {
    "adapter_unusable": "the adapter's version that the video was to be made with was deleted or is damaged: ask again "
    "without a version, or with another one that GET /v1/models lists",
    "not_consented": "somebody in the video was deleted or has not consented, or no longer",
    "generation_failed": "the video could not be made: ask again, with fewer frames, steering 0 or another lora.scale",
    PEOPLE_NOT_FOUND: "the clip did not show as many people as were asked for: name each of them in the prompt, as in "
    "'a woman and a man', or try another seed",
    NOT_VERIFIED: "no clip was verified as the person who was asked for: ask for more candidates, take another "
    "prompt, or go without require_verified. More photos help for good",
    LIKENESS_UNKNOWN: "nobody can say here whether a clip shows the person: go without require_verified",
    "storage_failed": "the finished video could not be stored: ask again later",
}


class VideoDefaults(BaseModel):
    """What is taken for what a POST leaves out."""

    num_frames: int
    fps: int
    size: str
    num_inference_steps: int
    guidance_scale: float
    candidates: int = 1
    steering: float = 0.0


class VideoLimits(BaseModel):
    """What POST /v1/videos takes here."""

    object: Literal["video.limits"] = "video.limits"
    num_frames: list[int]
    max_inference_steps: int
    max_takes: int = Field(description="of `n`; also no more than the key may have open")
    max_candidates: int
    max_adapters: int = Field(description="on one video, that of `model` included")
    max_people: int = Field(description="of `people`")
    negative_prompt: bool = Field(description="whether one has an effect without further settings")
    defaults: VideoDefaults


class Prompt(BaseModel):
    """A text whose length is asked for."""

    model_config = ConfigDict(extra="forbid")

    prompt: Annotated[Text, Field(max_length=MAX_PROMPT)]


class PromptLength(BaseModel):
    """How long a text is for the video model. One that is longer than the limit is refused by POST /v1/videos."""

    object: Literal["prompt.length"] = "prompt.length"
    tokens: int
    limit: int


class VideoList(BaseModel):
    """One page of videos."""

    object: Literal["list"] = "list"
    data: list[Video]
    first_id: str | None
    last_id: str | None = Field(description="the next page's `after`")
    has_more: bool


class CancelVideos(BaseModel):
    """Which open videos to stop: those that fit all that is given."""

    model_config = ConfigDict(extra="forbid")

    ids: list[Name] | None = Field(None, description="those of them that are open")
    status: Literal["queued", "in_progress"] | None = None
    identity: Name | None = Field(None, description="`identity` of a model: videos with its adapter")
    tenant: Name | None = Field(None, description="for an admin's key: whose; without it, the key's own")


class VideosCancelled(BaseModel):
    """Videos that were stopped together."""

    object: Literal["videos.cancelled"] = "videos.cancelled"
    cancelled: int = Field(description="how many")


class VideoDeleted(BaseModel):
    """A video whose record and files are gone."""

    id: str
    object: Literal["video.deleted"] = "video.deleted"
    deleted: Literal[True] = True


class IdentityDeleted(BaseModel):
    """A person of whom nothing is left, and what there was."""

    id: str
    object: Literal["identity.deleted"] = "identity.deleted"
    deleted: Literal[True] = True
    adapters: list[str] = Field(description="versions")
    files: int = Field(description="photos, embeddings, training files and clips removed from the run")
    videos: int
    photos_elsewhere: bool = Field(
        description="whether another person was trained on the same photos, which stay; the audit log names the person"
    )
    pushed_to: list[str] = Field(description="where copies of the adapters were pushed to: delete them there")


class ModelList(BaseModel):
    """What this key may use."""

    object: Literal["list"] = "list"
    data: list[Model]


class UsageList(BaseModel):
    """What this key's tenant has had on some days of UTC, both included; for an admin's key, all tenants."""

    object: Literal["list"] = "list"
    start_date: date
    end_date: date
    data: list[TenantUsage]
    budgets: list[TenantBudget] = Field(
        description="of this month, whichever days are asked for; only where one is set"
    )


class Health(BaseModel):
    """The endpoint takes requests."""

    status: Literal["ok"] = "ok"


class Ready(BaseModel):
    """Videos are made, or would be if somebody asked for one."""

    status: Literal["ready"] = "ready"
    replicas: int = Field(description="engine replicas that are alive")
    detail: str | None = Field(None, description="why it is ready without any")


class ErrorDetail(BaseModel):
    """What is wrong and what to do."""

    message: str
    type: str
    param: str | None
    code: str | None


class ErrorBody(BaseModel):
    """Every answer that is not a success."""

    error: ErrorDetail
