"""The state machine of a person in a run: the states, the events, and the transitions that are allowed.

A revision is one training of a person's adapter: supervised fine-tuning (SFT), and then preference optimization (HPO).
A wave is a group of people who train together.

`Ledger.apply` passes every change of a person's record through `transition`. The manifest, the enrolment queue, the
commands and the stages only produce events. docs/architecture.md lists the transitions, and a test compares
its table with `TRANSITIONS`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from magicid.errors import MagicIDError, TooFewUsablePhotos

State = Literal["waiting", "running", "done", "failed", "cancelled"]
WAITING: Final = "waiting"
RUNNING: Final = "running"
DONE: Final = "done"
FAILED: Final = "failed"
CANCELLED: Final = "cancelled"
STATES: tuple[State, ...] = (WAITING, RUNNING, DONE, FAILED, CANCELLED)
UNFINISHED: tuple[State, ...] = (WAITING, RUNNING)


@dataclass(frozen=True, slots=True)
class Record:
    """The state, progress and cost of one identity in a run. Times are Unix seconds."""

    identity_id: str
    owner: str
    state: str = WAITING
    stage: str = ""
    done: float = 0.0  # progress in the current stage, in steps or clips
    total: float = 0.0
    priority: int = 0
    deadline: float | None = None
    arrived: float = 0.0
    began: float | None = None
    ended: float | None = None
    attempts: dict[str, float] = field(default_factory=dict)  # stage -> number of training attempts
    seconds: dict[str, float] = field(default_factory=dict)  # category -> device-seconds
    failed_clips: int = 0
    problem: str | None = None  # why the identity failed, or else why its last failed clip did
    action: str | None = None  # the suggested next action
    adapter: str | None = None  # the version that was published last, which may be a preview
    row_sha256: str = ""  # the hash of the manifest row that the identity was started with
    photos: str = ""  # the photos' sizes and times at that start (originals.py); empty in runs of earlier versions
    revision: int = 1  # the training that `state` and `stage` describe; see revisions.py
    published_revision: int = 0  # the last revision that published a finished version; 0 in runs of earlier versions
    promoted: bool = True  # whether that version became the one that is served by default
    error_code: str = ""  # the `code` of the error with which the identity failed
    unusable_photos: list[str] = field(default_factory=list)  # their file names, if too few photos were usable
    sft_fallback: str = ""  # why the last finished version is the SFT adapter although HPO ran; otherwise empty
    manifest: str = ""  # hashes of the listing manifest's location; empty for enrolled people and in earlier versions

    @property
    def device_seconds(self) -> float:
        """The identity's total device-seconds."""
        return sum(self.seconds.values())

    @property
    def has_published(self) -> bool:
        """Whether the current revision has published its finished version. Its evaluation may still be running."""
        return self.published_revision == self.revision


class Event(ABC):
    """Something that has happened to a person."""

    @abstractmethod
    def applied(self, record: Record) -> Record:
        """Return the record with this event's data. `transition` sets the state."""


@dataclass(frozen=True)
class Listed(Event):
    """The manifest or the enrolment queue names the person. Only a new record takes `revision` and the time `at`."""

    owner: str
    priority: int
    deadline: float | None
    revision: int
    at: float
    manifest: str = ""

    def applied(self, record: Record) -> Record:
        return replace(record, owner=self.owner, priority=self.priority, deadline=self.deadline, manifest=self.manifest)


@dataclass(frozen=True)
class Requeued(Event):
    """The person's work has to be resumed: it was interrupted, its row was read again, or a version can return."""

    def applied(self, record: Record) -> Record:
        return _without_outcome(record)


@dataclass(frozen=True)
class Retried(Event):
    """An operator has asked to resume the person's training."""

    def applied(self, record: Record) -> Record:
        return _without_outcome(record)


@dataclass(frozen=True)
class Revised(Event):
    """A further training was requested. The person waits like a new arrival."""

    revision: int
    at: float

    def applied(self, record: Record) -> Record:
        return replace(_without_outcome(record), revision=self.revision, arrived=self.at, began=None, stage="")


@dataclass(frozen=True)
class Started(Event):
    """A wave has started or resumed the person."""

    at: float

    def applied(self, record: Record) -> Record:
        return replace(record, stage="check", began=record.began or self.at)


@dataclass(frozen=True)
class Finished(Event):
    """The person's adapter is published, and its evaluation is over."""

    at: float

    def applied(self, record: Record) -> Record:
        return replace(record, stage="publish", ended=self.at)


@dataclass(frozen=True)
class Failed(Event):
    """The person cannot continue."""

    error: MagicIDError
    at: float

    def applied(self, record: Record) -> Record:
        error = self.error
        unusable: Sequence[str] = error.unusable if isinstance(error, TooFewUsablePhotos) else ()
        return replace(
            record,
            problem=error.problem,
            action=error.action,
            error_code=error.code,
            ended=self.at,
            unusable_photos=[photo.rpartition("/")[2] for photo in unusable],
        )


@dataclass(frozen=True)
class Cancelled(Event):
    """An operator or the endpoint has cancelled the person's training."""

    at: float

    def applied(self, record: Record) -> Record:
        return replace(record, ended=self.at)


@dataclass(frozen=True)
class Progressed(Event):
    """The person has finished `done` of a stage's `total` steps or clips."""

    stage: str
    done: float
    total: float

    def applied(self, record: Record) -> Record:
        return replace(record, stage=self.stage, done=float(self.done), total=float(self.total))


@dataclass(frozen=True)
class Planned(Event):
    """The plan of this revision is stored. It is ahead of the record if the ledger was lost."""

    revision: int

    def applied(self, record: Record) -> Record:
        return replace(record, revision=self.revision)


@dataclass(frozen=True)
class PhotosChecked(Event):
    """The row and the photos with these stamps have passed the checks."""

    row_sha256: str
    photos: str

    def applied(self, record: Record) -> Record:
        return replace(record, row_sha256=self.row_sha256, photos=self.photos)


@dataclass(frozen=True)
class Charged(Event):
    """Work for the person has used these device-seconds, by category."""

    seconds: Mapping[str, float]

    def applied(self, record: Record) -> Record:
        totals = {kind: record.seconds.get(kind, 0.0) + value for kind, value in self.seconds.items()}
        return replace(record, seconds=record.seconds | totals)


@dataclass(frozen=True)
class TrainingEnded(Event):
    """SFT or an HPO round has ended after this many attempts."""

    stage: str
    attempts: int

    def applied(self, record: Record) -> Record:
        return replace(record, attempts={**record.attempts, self.stage: float(self.attempts)})


@dataclass(frozen=True)
class ClipFailed(Event):
    """One of the person's clips has failed on every attempt. The person continues."""

    problem: str
    action: str

    def applied(self, record: Record) -> Record:
        return replace(record, problem=self.problem, action=self.action, failed_clips=record.failed_clips + 1)


@dataclass(frozen=True)
class Previewed(Event):
    """The person's SFT adapter was published as a preview."""

    version: str

    def applied(self, record: Record) -> Record:
        return replace(record, adapter=self.version)


@dataclass(frozen=True)
class Published(Event):
    """A revision has published its finished version, and waits for its evaluation."""

    version: str
    revision: int
    promoted: bool
    sft_fallback: str = ""

    def applied(self, record: Record) -> Record:
        return replace(
            record,
            adapter=self.version,
            published_revision=self.revision,
            promoted=self.promoted,
            sft_fallback=self.sft_fallback,
            stage="evaluation",
            done=0.0,
            total=0.0,
        )


TRANSITIONS: dict[type[Event], tuple[tuple[State, ...], State | None]] = {
    Requeued: ((WAITING, RUNNING, DONE, FAILED), WAITING),
    Retried: ((FAILED, CANCELLED), WAITING),
    Revised: (STATES, WAITING),
    Started: ((WAITING,), RUNNING),
    Finished: ((RUNNING,), DONE),
    Failed: (UNFINISHED, FAILED),
    Cancelled: (UNFINISHED, CANCELLED),
    Progressed: ((RUNNING,), None),
    ClipFailed: ((RUNNING,), None),
    # These events report facts, which hold even if the person was cancelled a moment before.
    Listed: (STATES, None),
    Planned: (STATES, None),
    PhotosChecked: (STATES, None),
    Charged: (STATES, None),
    TrainingEnded: (STATES, None),
    Previewed: (STATES, None),
    Published: (STATES, None),
}
"""For each event, the states that allow it and the state that follows. None leaves the state as it is."""


def transition(identity_id: str, record: Record | None, event: Event) -> Record | None:
    """Return a person's record after an event, or None if their state does not allow the event.

    Only `Listed` creates a record, so the late events of a deleted person are dropped.
    """
    if record is None and isinstance(event, Listed):
        record = Record(identity_id, event.owner, arrived=event.at, revision=event.revision)
    allowed, target = TRANSITIONS[type(event)]
    if record is None or record.state not in allowed:
        return None
    changed = event.applied(record)
    return replace(changed, state=target) if target else changed


def _without_outcome(record: Record) -> Record:
    return replace(record, problem=None, action=None, error_code="", unusable_photos=[], ended=None, failed_clips=0)
