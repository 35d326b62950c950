"""The data types that the server's components share: a client's request and the stored job of a video.

Times are Unix seconds. `status` takes only the values of the OpenAI videos API, because clients stop polling when they
see a status that they do not know.
"""

from __future__ import annotations

from dataclasses import dataclass

from magicid.videos._generation.request import (  # noqa: F401 (the server takes all of its data types from this module)
    LIKENESS_UNKNOWN,
    MAX_CANDIDATES,
    MAX_PEOPLE,
    MAX_SEED,
    MAX_TAKES,
    MODERATION_BLOCKED,
    NOT_VERIFIED,
    GenerationResult,
    Likeness,
    Source,
    SteeringStatus,
    VideoRequest,
)

QUEUED = "queued"
IN_PROGRESS = "in_progress"
COMPLETED = "completed"
FAILED = "failed"
OPEN = (QUEUED, IN_PROGRESS)
CANCELLED = "cancelled"
PEOPLE_NOT_FOUND = "people_not_found"
GENERATION_FAILED = "generation_failed"
FAST_UNAVAILABLE = "fast_unavailable"
PHOTO_REJECTED = "photo_rejected"
ATTEMPTS_EXHAUSTED = "attempts_exhausted"
SOURCE_UNAVAILABLE = "source_unavailable"
VIDEO_ERRORS: dict[str, str] = {
    CANCELLED: "A client or an operator cancelled the video before it was finished.",
    ATTEMPTS_EXHAUSTED: "The video was interrupted `max_attempts` times by a lost replica or a storage outage.",
    "adapter_unusable": "An adapter version that the video needs was deleted, is damaged or does not fit the model.",
    "not_consented": "A person in the video was deleted, is blocked, has not consented or has withdrawn consent.",
    "not_approved": "An adapter version that the video needs was rejected, or now lacks a required approval.",
    MODERATION_BLOCKED: "The operator's moderation policy rejected the generated clip, which was not stored.",
    GENERATION_FAILED: "Denoising or decoding failed, for example because the GPU ran out of memory.",
    PEOPLE_NOT_FOUND: "The generated clip shows fewer people than the request's `people` lists.",
    NOT_VERIFIED: "The request set `require_verified`, and no candidate passed face verification.",
    LIKENESS_UNKNOWN: "The request set `require_verified` or `input_reference`, but the server cannot verify faces for "
    "this video: it lacks the recogniser, its threshold or the person's photos.",
    PHOTO_REJECTED: "After cropping, the photo in `input_reference` shows another face, or not the person's face.",
    SOURCE_UNAVAILABLE: "The photo to animate or the video to continue was deleted, was replaced or has expired.",
    FAST_UNAVAILABLE: "The video's `quality` is `fast`, but the replica could not load the distillation LoRA.",
    "storage_failed": "The finished video could not be stored. Only videos from earlier releases have this code; "
    "such a video is now retried.",
}
"""The meaning of each error code of a failed video."""

MAX_ADAPTERS = 4  # Adapters per video.


@dataclass(frozen=True)
class EarlierVideo:
    """A video whose frames a joined video contains.

    Attributes:
        user: Its request's `user`.
        models: Its adapters, each as `<base>:<identity>@<version>`.
        num_frames: Its length, including the videos before it. None if that can no longer be reconstructed.
    """

    id: str
    user: str | None
    models: tuple[str, ...]
    num_frames: int | None


@dataclass(frozen=True)
class Lineage:
    """What a video shows before its own clip: the hash of a photo's file, and the earlier videos, oldest first."""

    photo_sha256: str | None = None
    videos: tuple[EarlierVideo, ...] = ()


@dataclass(frozen=True)
class Target:
    """The adapter that a model name resolved to when the request arrived. For the base model, only `model` is set.

    Attributes:
        model: The name that responses show, `<base>:<identity>@<version>`.
        location: The adapter's folder at that time. Replicas that run an older release of magicid load the adapter from
            there. Clients never see it.
        owner: The tenant that owns the identity.
        consent: A reference to the person's consent, for the audit log.
    """

    model: str
    identity_id: str | None = None
    version: str | None = None
    location: str | None = None
    owner: str | None = None
    consent: str | None = None


@dataclass(frozen=True)
class ScaledTarget:
    """An adapter of a video and its strength, from 0 to 2; 1 is the strength it was trained at."""

    target: Target
    scale: float

    @property
    def identity_id(self) -> str | None:
        """The adapter's person or style."""
        return self.target.identity_id


@dataclass(frozen=True)
class Job:
    """The database row of one video: its request, status and result.

    Attributes:
        progress: The percentage of denoising steps done, from 0 to 100. Only a new attempt resets it to 0.
        attempt: Starts at 1 and increases each time a lost or preempted job returns to the queue.
        fence: A fencing token that increases with each claim. A worker with an older token cannot change the job.
        lease_until: When the claim expires unless the worker renews it; None while the job is not claimed.
        error_code: Why the job failed, as a key of `VIDEO_ERRORS`. `error_message` may add details.
        video_uri: The video file, relative to the video storage folder; None until the job is completed.
        takes: The number of videos that the same request created, including this one.
        further: The adapters applied in addition to `target`. A video has at most `MAX_ADAPTERS` adapters in total.
        made: The chosen clip's seed and scores. It is set if the video completed, or if it failed because of its
            content, for example because no clip passed face verification.
        end_user: The request's `user`, which is the tenant's id for the user who asked for the video.
        blocked_category: The moderation category for which the clip was rejected, if it was.
        client_metadata: The request's `metadata`. It is the tenant's data: only the video and its webhook hold it.
        lineage: None if the video has no source, or if an earlier version stored it. `Lineages.of` covers that case.
        body_sha256: The hash of the request's body, which identifies a retry. Earlier versions did not store it.
    """

    id: str
    tenant: str
    request_id: str
    target: Target
    request: VideoRequest
    status: str
    progress: int
    attempt: int
    fence: int
    created_at: float
    started_at: float | None = None
    completed_at: float | None = None
    expires_at: float | None = None
    worker: str | None = None
    lease_until: float | None = None
    cancel_requested: bool = False
    error_code: str | None = None
    error_message: str | None = None
    video_uri: str | None = None
    video_sha256: str | None = None
    webhook_url: str | None = None
    takes: int = 1
    further: tuple[ScaledTarget, ...] = ()
    made: GenerationResult | None = None
    end_user: str | None = None
    blocked_category: str | None = None
    client_metadata: dict[str, str] | None = None
    lineage: Lineage | None = None
    body_sha256: str | None = None

    @property
    def adapters(self) -> tuple[ScaledTarget, ...]:
        """All adapters of the video: `target`, followed by `further`. Empty if the video uses only the base model."""
        primary = [ScaledTarget(self.target, self.request.lora_scale)] if self.target.identity_id else []
        return (*primary, *self.further)
