"""Pydantic models of the request and response bodies of the enrolment routes."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field

from magicid.adapters._decisions import State
from magicid.people.lists.rows import LONGEST_TEXT
from serve.api.people.standing import VersionStanding
from serve.api.schemas.errors import ModerationDetails
from serve.api.schemas.fields import DeletedVideos, ShownIn
from serve.api.schemas.texts import Name, PlainText, Text
from serve.catalog.verdicts import TestClipQuality
from serve.enrolment.verification import Status

Reference = Annotated[PlainText, Field(max_length=LONGEST_TEXT)]
ConsentStatus = Literal["granted", "withdrawn"]
TrainingStatus = Literal["created", "queued", "training", "ready", "failed", "cancelled"]


class CreateIdentity(BaseModel):
    """A new identity and its consent."""

    model_config = ConfigDict(extra="forbid")

    id: str = Field(
        pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]{0,62}$",
        description="Your id for the person: up to 63 letters, digits, `-` and `_`. Case is ignored. Other tenants may "
        "use the same id. Routes and model names accept it in place of the generated `identity`.",
    )
    consent_status: Literal["granted"] = Field(description="Must be `granted`.")
    consent: Reference = Field(description="A reference to the evidence of consent, such as a form number or a URL.")
    class_word: Name = Field("person", description="The noun for the person in prompts, such as `woman`.")
    webhook_url: Annotated[Text, Field(max_length=2000)] | None = Field(
        None, description="A URL that receives a signed event whenever a training of this identity ends."
    )


class SetConsent(BaseModel):
    """A person's new decision."""

    model_config = ConfigDict(extra="forbid")

    consent_status: ConsentStatus = Field(description="The person's decision.")
    consent: Reference = Field("", description="A reference to the evidence. A grant requires it.")


class Rollback(BaseModel):
    """The version to serve."""

    model_config = ConfigDict(extra="forbid")

    version: Name | None = Field(
        None, description="Any of the identity's versions. The default is the last final version before the served one."
    )


class Explanation(BaseModel):
    """A reason in two forms, for programs and for people."""

    code: str = Field(description="A stable code. docs/reference/enrolment.md lists the codes.")
    message: str = Field(description="A sentence that an app can show.")


class IdentityPhoto(ModerationDetails):
    """A photo and the result of its check."""

    object: Literal["photo"] = Field("photo", description="Always `photo`.")
    name: str = Field(description="Your name for the photo.")
    accepted: bool = Field(True, description="Whether the photo was stored. A rejected photo replaces nothing.")
    code: str | None = Field(None, description="Why the photo was rejected, or its current warning, or null.")
    message: str | None = Field(None, description="A sentence for `code` that an app can show.")
    caption: str | None = Field(description="Your caption, or null if the training job is to write one.")
    bytes: int = Field(description="The file's size.")
    video: str | None = Field(None, description="The id of the video that this stored photo is a still of, or null.")
    thumbnail_url: str | None = Field(
        None,
        description="The path of the photo's thumbnail, which needs your API key and changes with the photo. It is "
        "null if the photo was rejected or has no thumbnail, or while the person is blocked or has withdrawn consent.",
    )


class UploadedPhoto(IdentityPhoto):
    """The result of an upload."""

    odd_photos: list[str] = Field(description="The names of the stored photos that now have the warning `odd_photo`.")


class UploadedVideo(BaseModel):
    """The stills of an uploaded video."""

    object: Literal["video_upload"] = Field("video_upload", description="Always `video_upload`.")
    accepted: bool = Field(description="Whether at least one still is among the identity's photos.")
    code: str | None = Field(description="Why the video was rejected, or advice for a better one, or null.")
    message: str | None = Field(description="A sentence for `code`, written for the person in the video.")
    advice: list[Explanation] = Field([], description="All advice for an accepted video. The first is also in `code`.")
    video: str | None = Field(None, description="The id that a retake names in `replaces`, or null if it was rejected.")
    replaced: list[str] = Field([], description="The names of the earlier video's stills that this request removed.")
    photos: list[IdentityPhoto] = Field(
        description="The chosen stills in the video's order, including rejected ones. An accepted video omits those "
        "for which there was no room."
    )
    odd_photos: list[str] = Field(description="The names of the stored photos that now have the warning `odd_photo`.")


class PhotoDeleted(BaseModel):
    """Confirmation that an uploaded photo was deleted."""

    object: Literal["photo.deleted"] = Field("photo.deleted", description="Always `photo.deleted`.")
    name: str = Field(description="Your name for the photo.")
    deleted: Literal[True] = Field(True, description="Always `true`.")
    shown_in: ShownIn = []
    deleted_videos: DeletedVideos = []
    unlisted_videos: int = Field(
        0,
        description="The number of videos that these lists omit, because an admin key made them from the photo. "
        "`cascade` deletes them too.",
    )


class IdentityVersion(BaseModel):
    """One published adapter of an identity."""

    version: str = Field(description="The version's name.")
    model: str = Field(description="The model name that selects exactly this version.")
    release: str = Field(
        description="`final`, `preview`, `pilot` for a trial of other settings, or `held` if it validated worse and "
        "was not promoted."
    )
    created_at: int = Field(description="When it was published, in Unix seconds.")
    default: bool = Field(description="Whether the identity's `model` selects this version.")
    decision: State = Field(description="The reviewers' decision about this version.")


class IdentityVerification(BaseModel):
    """Whether a verifier has attested the person, and whether the photos show that person."""

    required: bool = Field(description="Whether a training waits until `status` is `verified`.")
    status: Status = Field(
        description="`unverified` until a verifier attests the person, and then `verified` as long as every photo "
        "matches the selfie."
    )
    attested_at: int | None = Field(description="When the person was attested, in Unix seconds.")
    unmatched_photos: list[str] = Field(description="The names of the photos that do not match the selfie.")


class AttestationResult(ModerationDetails):
    """The result of a verifier's attestation."""

    object: Literal["attestation"] = Field("attestation", description="Always `attestation`.")
    accepted: bool = Field(description="Whether the selfie was usable, so that the attestation was stored.")
    code: str | None = Field(description="Why the selfie was rejected. The codes are those of a photo.")
    message: str | None = Field(description="A sentence for `code` that an app can show.")
    verification: IdentityVerification = Field(description="The identity's verification after this request.")


class Identity(BaseModel):
    """A person who was enrolled over HTTP, and the state of their latest training."""

    id: str = Field(description="Your id for the person.")
    object: Literal["identity"] = Field("identity", description="Always `identity`.")
    identity: str = Field(description="The person's id in model names and in the run. Routes accept it as `{id}` too.")
    tenant: str = Field(description="The tenant that owns the identity.")
    class_word: str = Field(description="The noun for the person in prompts.")
    consent_status: ConsentStatus = Field(description="The person's latest decision.")
    consent: str = Field(description="The reference to the evidence of the latest decision.")
    blocked: bool = Field(False, description="Whether the operator has blocked the person.")
    verification: IdentityVerification = Field(description="The state of the person's verification.")
    status: TrainingStatus = Field(
        description="`created` until the first training is requested, then `queued` and `training`, and finally "
        "`ready`, `failed` or `cancelled`. Here, `ready` only means that the training has published a version. "
        "`GET /v1/models/{model}/verdict` says whether that version is good."
    )
    stage: str | None = Field(description="The job's current stage, such as `sft`. Its values may change.")
    step: int | None = Field(description="The finished steps or clips of `stage`, or null if it has none.")
    steps: int | None = Field(description="The total steps or clips of `stage`, or null if it has none.")
    hpo_round: int = Field(description="The latest training's HPO round, from 1. A further round repeats some stages.")
    progress: int = Field(description="The progress of the latest training from 0 to 100, by its stages' planned time.")
    elapsed_seconds: int | None = Field(
        description="The time from the request for the latest training until now, or until its end. Null before one."
    )
    remaining_seconds: int | None = Field(description="The time until `estimated_finish`, or null if that is null.")
    waiting_for: Explanation | None = Field(description="Why the training is not advancing, or null.")
    created_at: int = Field(description="When the identity was created, in Unix seconds.")
    estimated_finish: int | None = Field(
        description="When a running training is expected to be ready, in Unix seconds, unless it needs a further HPO "
        "round. It is null in other states and while `waiting_for` is set. It is postponed if a stage overruns."
    )
    error: Explanation | None = Field(description="Why the latest training ended, unless it is ready or you cancelled.")
    revision: int = Field(description="The number of trainings that were requested.")
    gpu_seconds: float = Field(description="The GPU time of all of this identity's trainings.")
    model: str | None = Field(description="The name for the `model` field of a video request, once a version exists.")
    avatar_url: str | None = Field(
        description="The `thumbnail_url` of the oldest photo that does not have the code `odd_photo`."
    )
    photos: list[IdentityPhoto] = Field(description="The accepted photos, oldest first.")
    photos_changed: bool = Field(
        description="Whether the photos or captions differ from those of the last training that became ready. If so, "
        "the next version is trained from the start."
    )
    versions: list[IdentityVersion] = Field(description="The published versions, oldest first.")
    standing: VersionStanding = Field(description="Which version is in use, or why none is.")
    test_clip_quality: TestClipQuality = "standard"
    pushed_to: list[str] | None = Field(
        None, description="In the response to a withdrawal, the locations of pushed adapters, which stay usable."
    )


class IdentityList(BaseModel):
    """One page of enrolled identities, newest first."""

    object: Literal["list"] = Field("list", description="Always `list`.")
    data: list[Identity] = Field(description="The identities on this page.")
    first_id: str | None = Field(description="The `identity` of the first entry, or null if the page is empty.")
    last_id: str | None = Field(description="The `identity` of the last entry. Pass it as `after` for the next page.")
    has_more: bool = Field(description="Whether another page follows.")


class EnrolmentSettings(BaseModel):
    """Whether this endpoint enrols people, and within which limits."""

    object: Literal["enrolment"] = Field("enrolment", description="Always `enrolment`.")
    enabled: bool = Field(description="Whether identities can be created and trained.")
    min_photos: int = Field(description="The number of photos that training needs.")
    max_photos: int = Field(description="The maximum number of photos per identity.")
    max_photo_bytes: int = Field(description="The maximum size of one photo.")
    video_enabled: bool = Field(description="Whether a video can be uploaded for its stills.")
    max_video_bytes: int = Field(description="The maximum size of such a video.")
    max_video_seconds: int = Field(description="The maximum length of such a video.")
    max_video_side: int = Field(description="The maximum width and height of such a video, in pixels.")
    max_identities: int = Field(description="The maximum number of identities per tenant.")
    max_trainings: int = Field(description="The maximum number of queued and running trainings per tenant.")
    admin: bool = Field(False, description="Whether this key is an admin's, which sees and may block all identities.")
