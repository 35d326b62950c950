"""The data types of a requested video and of its result."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Literal, Protocol

from magicid import storage
from magicid._faults import Rejection
from magicid.adapters import refusals
from magicid.errors import MagicIDError

NOT_VERIFIED = "not_verified"
LIKENESS_UNKNOWN = "likeness_unknown"
MODERATION_BLOCKED = "moderation_blocked"

MAX_SEED = 2**53 - 1  # The largest integer that every JSON parser represents exactly.
MAX_TAKES = 50  # Videos per request.
MAX_CANDIDATES = 8  # Candidate clips per video.
MAX_PEOPLE = 3  # People side by side in one video, including strangers.

# Whether a clip was steered, and otherwise why not. `serve.api.schemas.videos` explains the values.
SteeringStatus = Literal["applied", "not_requested", "no_face", "no_photos", "blend", "other_recogniser", "unavailable"]


@dataclass(frozen=True)
class Source:
    """The photo that a video animates, or the video that it continues.

    Attributes:
        id: The photo's `file_id` or the video's id.
        uri: The file's path, relative to the run for a photo, and to the video storage for a video. `id` and `uri`
            are empty outside the endpoint.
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

    def with_strangers[T](self, people: Iterable[T]) -> list[T | None]:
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


class AppliedAdapter(Protocol):
    """An adapter of a video, with its strength."""

    @property
    def identity_id(self) -> str | None: ...
    @property
    def scale(self) -> float: ...


class RequestedVideo(Protocol):
    """A request with its adapters: a `PinnedVideo`, or a job of the endpoint."""

    @property
    def request(self) -> VideoRequest: ...
    @property
    def adapters(self) -> Sequence[AppliedAdapter]: ...


@dataclass(frozen=True)
class PinnedAdapter:
    """One version of a person's adapter."""

    identity_id: str
    version: str

    @property
    def scale(self) -> float:
        """The adapter's strength, which is the one that it was trained at."""
        return 1.0

    def location(self, run: str) -> str:
        """Return the adapter's folder in a run."""
        return storage.join(run, "adapters", self.identity_id, self.version)


@dataclass(frozen=True)
class PinnedVideo:
    """A checked request, with the adapter versions of its named people from left to right."""

    request: VideoRequest
    adapters: tuple[PinnedAdapter, ...]

    def check_permission(self, run: str) -> None:
        """Check in the run's storage that all adapters may still be used.

        Raises:
            IdentityError: A person withdrew consent or was deleted.
            AdapterError: An adapter was deleted or rejected, or lacks a required approval.
            StorageError: The storage did not respond.
        """
        for adapter in self.adapters:
            refusals.check(adapter.location(run))

    def to_json(self) -> str:
        """Return a stable text that identifies a video without a `source`. It omits `cost` and all defaults."""
        values = ((each, getattr(self.request, each.name)) for each in fields(self.request) if each.compare)
        request = {each.name: value for each, value in values if value != each.default}  # New fields change no text.
        return json.dumps({"request": request, "adapters": [vars(each) for each in self.adapters]}, sort_keys=True)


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


class InvalidRequest(MagicIDError):
    """A field of a request has a value that cannot be used.

    Args:
        message: A sentence that starts with the field's name. Advice may follow after a colon.
    """

    code = "invalid_value"

    def __init__(self, field: str, message: str) -> None:
        problem, _, advice = message.partition(": ")
        super().__init__(problem, advice or "correct the value")
        self.field = field
        self.message = message
        self.args = (field, message)  # Unpickling passes these to the constructor.


class VideoRejected(Rejection):
    """A video is not delivered because of its content. `result` describes its best candidate, if there is one."""

    def __init__(self, problem: str, action: str, code: str = "", result: GenerationResult | None = None) -> None:
        super().__init__(problem, action)
        self.code = code
        self.result = result
