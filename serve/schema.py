"""What travels between the endpoint's parts: the request that a client made, and the durable record of a video.

Times are Unix seconds. Words of `status` are those of the videos convention and no others: clients stop polling at a
word they do not know.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

QUEUED, IN_PROGRESS, COMPLETED, FAILED = "queued", "in_progress", "completed", "failed"
OPEN = (QUEUED, IN_PROGRESS)
CANCELLED = "cancelled"  # the error code of a job that was stopped on request
PEOPLE_NOT_FOUND = "people_not_found"  # the error code of a clip that shows fewer people than it was to
NOT_VERIFIED = "not_verified"  # of one that had to show the person and does not
LIKENESS_UNKNOWN = "likeness_unknown"  # of one that had to, where nobody can tell
MAX_SEED = 2**53 - 1  # the largest that every JSON reader keeps exactly
MAX_TAKES = 50  # of one call
MAX_CANDIDATES = 8  # for one video
MAX_ADAPTERS = 4  # on one video
MAX_PEOPLE = 3  # side by side in one video

# Whether a clip was steered, and otherwise why not. `serve.api.models.Video.steering_status` explains the values.
SteeringStatus = Literal["applied", "not_requested", "no_face", "no_photos", "blend", "other_recogniser", "unavailable"]


@dataclass(frozen=True)
class VideoRequest:
    """What one video depends on, besides base model and adapter: every value checked and filled in.

    Attributes:
        frames, height, width: of the clip; px.
        steps: denoising steps.
        guidance_scale: embedded guidance.
        seed: of the initial noise.
        lora_scale: factor on the target's adapter, 0..2; 1 is as trained.
        people: so many of the adapters, the first ones, are each a person of their own, from left to right; 0: all
            adapters act on the whole clip.
        candidates: so many clips are made at most, until one is verified as the person; the likest is delivered.
        require_verified: no other than a verified one is.
        steering: how far the clip moves toward its people while it is made, 0..1.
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

    def candidate(self, number: int) -> VideoRequest:
        """The same with the seed of a further candidate, which no take of the call has; number 0 is this one."""
        return replace(self, seed=(self.seed + number * MAX_TAKES) % (MAX_SEED + 1))

    @property
    def work(self) -> float:
        """The size of one clip as denoising steps times frames times pixels; its GPU time grows roughly with this."""
        return float(self.steps * self.frames * self.height * self.width)

    @property
    def needs_rating(self) -> bool:
        """Whether the likeness of a clip decides what is delivered."""
        return self.candidates > 1 or self.require_verified

    @property
    def seconds(self) -> str:
        """Length of the clip as the convention spells it."""
        return f"{self.frames / self.fps:g}"

    @property
    def size(self) -> str:
        """WIDTHxHEIGHT."""
        return f"{self.width}x{self.height}"


@dataclass(frozen=True)
class Target:
    """The adapter that a model name meant when the request came; all None: the base model alone.

    Attributes:
        model: the name as it is answered, `<base>:<identity>@<version>`.
        location: the adapter's folder as it was then, which replicas of earlier versions use; never shown to a client.
        owner: the tenant that the identity belongs to.
        consent: reference to the person's consent, for the audit log.
    """

    model: str
    identity_id: str | None = None
    version: str | None = None
    location: str | None = None
    owner: str | None = None
    consent: str | None = None


@dataclass(frozen=True)
class ScaledTarget:
    """An adapter on a video, and how strongly it acts: a factor of 0..2; 1 is as trained."""

    target: Target
    scale: float


@dataclass(frozen=True)
class Likeness:
    """How much a clip is one person, by a recogniser that no adapter was trained with.

    Attributes:
        likeness: mean cosine of the clip's faces and the person's photos, -1..1; 0 where no face is found.
        verified: whether that is one person; None where it is not known from which cosine on it is.
    """

    likeness: float
    verified: bool | None


@dataclass(frozen=True)
class Made:
    """What came of a request.

    Attributes:
        seed: of the delivered clip; of the likest where none is.
        candidates: clips that were made for it.
        people: of the person of each adapter, in their order; None for one without photos.
        steering: whether that clip was steered. None if there is no clip, or if an earlier version generated it.
        steered: the positions of the adapters toward whose people the clip was moved.
    """

    seed: int
    candidates: int
    people: tuple[Likeness | None, ...]
    steering: SteeringStatus | None = None
    steered: tuple[int, ...] = ()

    @property
    def likeness(self) -> float | None:
        """Of the one who is least themselves; None where nobody can be compared."""
        return min((each.likeness for each in self.people if each), default=None)

    @property
    def verified(self) -> bool | None:
        """Whether everybody who can be compared is themselves."""
        found = [each.verified for each in self.people if each]
        return None if None in found or not found else all(found)


@dataclass(frozen=True)
class Job:
    """The durable record of one video.

    Attributes:
        progress: denoising steps done, in per cent of all, 0..100; falls back to 0 only with a new attempt.
        attempt: 1 for the first; one more each time a lost or pre-empted job goes back to the queue.
        fence: grows with each claim; who holds an older one may write nothing.
        lease_until: when the claim lapses unless its holder renews it; None while nobody holds it.
        error_code: why a job failed; error_message says it where the code alone does not.
        video_uri: where the bytes lie, relative to the clips' location; None until completed.
        takes: videos that the same request made, this one included.
        further: adapters that are added to the target's, at most `MAX_ADAPTERS` with it.
        made: of a finished video, and of one that failed for what its clips show.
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
    made: Made | None = None

    @property
    def adapters(self) -> tuple[ScaledTarget, ...]:
        """All adapters of the video, the target's first; none for the base model alone."""
        own = [ScaledTarget(self.target, self.request.lora_scale)] if self.target.identity_id else []
        return (*own, *self.further)
