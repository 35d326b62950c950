"""The data types that the server's components share: a client's request and the stored job of a video.

Times are Unix seconds. `status` takes only the values of the OpenAI videos API, because clients stop polling when they
see a status that they do not know.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Literal, TypeVar

T = TypeVar("T")

QUEUED, IN_PROGRESS, COMPLETED, FAILED = "queued", "in_progress", "completed", "failed"
OPEN = (QUEUED, IN_PROGRESS)
CANCELLED = "cancelled"
PEOPLE_NOT_FOUND = "people_not_found"
NOT_VERIFIED = "not_verified"
GENERATION_FAILED = "generation_failed"
LIKENESS_UNKNOWN = "likeness_unknown"
FAST_UNAVAILABLE = "fast_unavailable"
ATTEMPTS_EXHAUSTED = "attempts_exhausted"
MODERATION_BLOCKED = "moderation_blocked"
PHOTO_REJECTED = "photo_rejected"
SOURCE_UNAVAILABLE = "source_unavailable"
VIDEO_ERRORS: dict[str, str] = {
    CANCELLED: "A client or an operator cancelled the video before it was finished.",
    ATTEMPTS_EXHAUSTED: "The video was interrupted `max_attempts` times by a lost replica or a storage outage.",
    "adapter_unusable": "An adapter version that the video needs was deleted, is damaged or does not fit the model.",
    "not_consented": "A person in the video was deleted, is blocked, has not consented or has withdrawn consent.",
    MODERATION_BLOCKED: "The operator's moderation policy rejected the generated clip, which was not stored.",
    GENERATION_FAILED: "Denoising or decoding failed, for example because the GPU ran out of memory.",
    PEOPLE_NOT_FOUND: "The generated clip shows fewer people than the request's `people` lists.",
    NOT_VERIFIED: "The request set `require_verified`, and no candidate passed face verification.",
    LIKENESS_UNKNOWN: "The request set `require_verified` or `input_reference`, but the server cannot verify faces for "
    "this video: it lacks the recogniser, its threshold or the person's photos.",
    PHOTO_REJECTED: "After cropping, the photo in `input_reference` shows another face, or not the person's face.",
    SOURCE_UNAVAILABLE: "The photo to animate or the video to continue was deleted, was replaced or has expired.",
    FAST_UNAVAILABLE: "The video's `quality` is `fast`, but the replica could not load the distillation LoRA.",
    "storage_failed": "The finished video could not be stored. Only videos from earlier versions have this code; "
    "such a video is now retried.",
}
"""The meaning of each error code of a failed video."""

MAX_SEED = 2**53 - 1  # The largest integer that every JSON parser represents exactly.
MAX_TAKES = 50  # Videos per request.
MAX_CANDIDATES = 8  # Candidate clips per video.
MAX_ADAPTERS = 4  # Adapters per video.
MAX_PEOPLE = 3  # People side by side in one video, including strangers.

# Whether a clip was steered, and otherwise why not. `serve.api.models.Video.steering_status` explains the values.
SteeringStatus = Literal["applied", "not_requested", "no_face", "no_photos", "blend", "other_recogniser", "unavailable"]


@dataclass(frozen=True)
class Source:
    """The photo that a video animates, or the video that it continues.

    Attributes:
        id: The photo's `file_id` or the video's id.
        uri: The file's path, relative to the run for a photo, and to the video storage for a video.
        sha256: The file's hash when the request was accepted.
        frames: The source's number of frames. The last one is the first frame of the generated clip.
        moderated, labelled: False if frames that are copied from the source lack that safeguard.
    """

    kind: Literal["photo", "video"]
    id: str
    uri: str
    sha256: str
    frames: int = 1
    moderated: bool = True
    labelled: bool = True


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
class VideoRequest:
    """The parameters of one video apart from the base model and adapters, validated and with defaults filled in.

    Attributes:
        frames: The number of frames of the generated clip, including a given first frame.
        height, width: The frame size in pixels.
        steps: The number of denoising steps.
        guidance_scale: The guidance scale: embedded guidance for HunyuanVideo, classifier-free guidance for Wan.
        seed: The seed of the initial noise.
        lora_scale: The strength of the first adapter, from 0 to 2; 1 is the strength it was trained at.
        people: The number of named people shown side by side. The first `people` adapters render one person each, from
            left to right. If it is 0, all adapters apply to the whole clip.
        strangers: The places of further people, whom the base model renders, counted from 0 on the left.
        candidates: The maximum number of clips to generate. Generation stops at the first verified clip without a
            duplicate face, and the clip with the highest `GenerationResult.preference` is delivered.
        require_verified: Whether the job fails if no clip passes face verification.
        steering: How strongly the clip is steered toward its people's faces during denoising, from 0 to 1.
        quality: `fast` samples with the recipe's distillation LoRA and its schedule.
        cost: The cost of one clip, in steps of a standard video with the recipe's guidance. None means `steps`.
        source: Where the clip's first frame comes from. None for a video from text alone.
    """

    prompt: str
    frames: int
    height: int
    width: int
    fps: int
    steps: int
    guidance_scale: float
    seed: int
    negative_prompt: str | None = None
    lora_scale: float = 1.0
    people: int = 0
    candidates: int = 1
    require_verified: bool = False
    steering: float = 0.0
    quality: Literal["standard", "fast"] = "standard"
    cost: float | None = field(default=None, compare=False)  # It is derived, and earlier versions did not store it.
    source: Source | None = None
    strangers: tuple[int, ...] = ()

    def with_strangers(self, people: Iterable[T]) -> list[T | None]:
        """Return one value per place from left to right, given those of the named people. A stranger's is None."""
        places: list[T | None] = list(people)
        for place in sorted(self.strangers):
            places.insert(place, None)
        return places

    def candidate(self, number: int) -> VideoRequest:
        """Return a copy of this request with the seed for candidate clip `number`. Candidate 0 uses the original seed.

        The seeds are `MAX_TAKES` apart, so they do not collide with the consecutive seeds of a request's `n` videos.
        """
        return replace(self, seed=(self.seed + number * MAX_TAKES) % (MAX_SEED + 1))

    @property
    def is_fast(self) -> bool:
        """Whether the video is sampled in fast mode."""
        return self.quality == "fast"

    @property
    def charged_steps(self) -> float:
        """The steps that one clip counts as in the fair queue and in budgets."""
        return self.steps if self.cost is None else self.cost

    @property
    def work(self) -> float:
        """The work of one clip, `charged_steps * frames * height * width`. GPU time grows roughly with this value."""
        return float(self.charged_steps * self.frames * self.height * self.width)

    @property
    def needs_rating(self) -> bool:
        """Whether the request needs a face similarity score, to rank candidate clips or to verify the person."""
        return self.candidates > 1 or self.require_verified or self.source is not None

    @property
    def total_frames(self) -> int:
        """The number of frames of the delivered video, including those of the video that it continues."""
        return self.frames + (self.source.frames - 1 if self.source else 0)

    @property
    def seconds(self) -> str:
        """The delivered video's duration in seconds, as the string that the OpenAI videos API uses."""
        return f"{self.total_frames / self.fps:g}"

    @property
    def size(self) -> str:
        """The frame size as `WIDTHxHEIGHT`."""
        return f"{self.width}x{self.height}"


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


@dataclass(frozen=True)
class Likeness:
    """How closely a clip resembles one person, measured by a face recogniser that was not used in training.

    Attributes:
        likeness: The mean cosine similarity between the clip's faces and the person's photos, from -1 to 1. It is 0
            if no face is found.
        verified: Whether the similarity reaches the recogniser's same-person threshold; None if no threshold is set.
        duplicate_face: Whether the person's face appears more than once at the same time; None if no threshold is set,
            or if an older release rated the clip.
    """

    likeness: float
    verified: bool | None
    duplicate_face: bool | None = None


@dataclass(frozen=True)
class GenerationResult:
    """The outcome of generating a video: which candidate clip was chosen, and how closely it resembles its people.

    Attributes:
        seed: The seed of the delivered clip, or of the best candidate if no clip was delivered.
        candidates: The number of clips that were generated.
        people: The likeness of each adapter's person, in adapter order; None for an adapter without photos.
        steering: Whether that clip was steered. None if there is no clip, or if an older release generated it.
        steered: The indices of the adapters whose people the clip was steered toward.
        moderated, labelled: Whether every clip of the video is known to have passed moderation, or to show the label.
    """

    seed: int
    candidates: int
    people: tuple[Likeness | None, ...]
    steering: SteeringStatus | None = None
    steered: tuple[int, ...] = ()
    moderated: bool = False
    labelled: bool = False

    @property
    def likeness(self) -> float | None:
        """The lowest face similarity among the people in the clip, or None if no person was scored."""
        return min((person.likeness for person in self.people if person), default=None)

    @property
    def verified(self) -> bool | None:
        """Whether every scored person passed face verification.

        None if no person was scored, or if there is no threshold to compare the scores with.
        """
        verdicts = [person.verified for person in self.people if person]
        return None if None in verdicts or not verdicts else all(verdicts)

    @property
    def duplicate_face(self) -> bool | None:
        """Whether any scored person's face appears more than once at the same time, or None if that is unknown."""
        verdicts = [person.duplicate_face for person in self.people if person]
        return None if None in verdicts or not verdicts else any(verdicts)

    @property
    def preference(self) -> tuple[bool, bool, float]:
        """The key that ranks candidates. Verification comes first, because `require_verified` depends on it."""
        return bool(self.verified), not self.duplicate_face, self.likeness or 0.0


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
