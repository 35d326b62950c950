"""Stores the sample images (stills) that a person's adapter generates during supervised fine-tuning (SFT).

Their face similarity shows early whether the adapter learns the face. The status, the report and the job read it.

The files are in `training/<id>/sft/stills/`, so they are deleted with the person. Only the person's training worker
writes them.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field

from magicid import storage
from magicid.errors import StorageError
from magicid.runs.directory import Run, training_uri


@dataclass(frozen=True)
class Still:
    """One generated image.

    Attributes:
        uri: its JPEG file, relative to the run.
        likeness: the mean cosine (-1..1) between the person's photos and the face that resembles them most, by the
            reward's recogniser. None means that the image shows no face.
    """

    prompt: str
    uri: str
    likeness: float | None


@dataclass(frozen=True)
class StillSet:
    """The stills that the adapter generated after `step` SFT steps.

    Attributes:
        error: why there are no stills. It says nothing about the adapter's likeness.
        attempts: how often a worker has started to generate them.
    """

    step: int
    stills: list[Still] = field(default_factory=list)
    error: str = ""
    attempts: int = 1

    @property
    def likeness(self) -> float | None:
        """The mean face similarity of the stills that show a face, or None if none does."""
        scores = [still.likeness for still in self.stills if still.likeness is not None]
        return statistics.fmean(scores) if scores else None

    @property
    def score_text(self) -> str:
        """The face similarity for display, such as `0.42`, or else `no face` or `no stills`."""
        if self.likeness is not None:
            return f"{self.likeness:.2f}"
        return "no face" if self.stills else "no stills"


def folder_uri(identity_id: str) -> str:
    """Return the run-relative folder of a person's stills."""
    return training_uri(identity_id, "sft", "stills")


def image_uri(identity_id: str, step: int, number: int) -> str:
    """Return the run-relative path of a still. `number` counts the stills of a step from 1."""
    return f"{folder_uri(identity_id)}/step-{step:06d}-{number}.jpg"


def _scores_uri(identity_id: str) -> str:
    return f"{folder_uri(identity_id)}/scores.json"


def read(run: Run, identity_id: str) -> list[StillSet]:
    """Return a person's stills in the order of their steps, or [] if there are none.

    Raises:
        StorageError: the scores cannot be read.
    """
    uri = _scores_uri(identity_id)
    try:
        rows = storage.read_json(run.path(uri))  # Looking for a missing file first would take a listing in a bucket.
        return [StillSet(**{**row, "stills": [Still(**still) for still in row["stills"]]}) for row in rows]
    except StorageError as error:
        if storage.is_missing(error):
            return []
        raise
    except (KeyError, TypeError) as error:
        raise StorageError(f"{uri} does not hold the scores of stills", "remove the file") from error


def store(run: Run, identity_id: str, latest: StillSet) -> None:
    """Store the stills of a step, in place of any that an interrupted training made at the same step.

    Raises:
        StorageError: the scores cannot be read or written.
    """
    by_step = {still_set.step: still_set for still_set in (*read(run, identity_id), latest)}
    storage.write_json(run.path(_scores_uri(identity_id)), [asdict(by_step[step]) for step in sorted(by_step)])


def describe(sets: Iterable[StillSet]) -> str:
    """Format the face similarity at each step, such as `0.12 at step 20, 0.42 at step 40`."""
    return ", ".join(f"{still_set.score_text} at step {still_set.step}" for still_set in sets)
