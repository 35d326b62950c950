"""Counts the held-out clips of a published adapter that pass face verification."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from magicid.adapters import _measurements
from magicid.errors import MagicIDError
from magicid.evaluation import results
from magicid.runs.directory import Run
from magicid.schema import MetricRow

LOW_VERIFIED_RATE = 0.2  # The endpoint warns about a version with a lower share of verified videos.


@dataclass(frozen=True)
class VerifiedShare:
    """The result of face verification on one adapter's held-out clips.

    Attributes:
        verified: The number of clips whose face similarity reaches the threshold.
        clips: The number of measured clips, including those without a face. It is at least 1.
        failed: The number of further clips, which could not be generated or measured.
    """

    verified: int
    clips: int
    failed: int = 0

    @property
    def share(self) -> float:
        """The fraction of the measured clips that are verified."""
        return self.verified / self.clips

    @property
    def is_low(self) -> bool:
        """Whether the share deserves a warning."""
        return self.share < LOW_VERIFIED_RATE

    @property
    def counts(self) -> str:
        """The numbers of clips as text, such as "9 of 12 clips"."""
        failed = f", {self.failed} more failed" if self.failed else ""
        return f"{self.verified} of {self.clips} {'clip' if self.clips == 1 else 'clips'}{failed}"


def read_held_out(run: Run, identity_id: str, version: str = "") -> list[MetricRow]:
    """Read a person's held-out metrics: one row per method, prompt and seed, sorted by seed. Raises StorageError.

    These are the rows of the training that published `version`, or else the latest training's.
    Among several rows, that of the adapter `version` is preferred, and then a successful attempt to a failed one.
    """
    rows = _measurements.read(run, identity_id, version)
    current = results.without_superseded([row for row in rows if row.method != "validation"])
    kept = [
        min(attempts, key=lambda row: (not (row.adapter_sha256 or "").startswith(version), row.error is not None))
        for attempts in results.group_rows(current, ["method", "prompt", "seed"]).values()
    ]
    return sorted(kept, key=lambda row: (row.seed, row.prompt))


def of_version(rows: Sequence[MetricRow], version: str) -> list[MetricRow]:
    """Return those of a person's held-out rows that measure a published version, without their twins in fast mode.

    Rows of early releases name no adapter, so their last training stage counts.
    """
    own = [row for row in rows if version and (row.adapter_sha256 or version).startswith(version)]
    return [row for row in own if row.method == "hpo"] or [row for row in own if row.method == "sft"]


def count(rows: Sequence[MetricRow], threshold: float | None) -> VerifiedShare | None:
    """Count the verified clips among one adapter's rows. Return None without a threshold or a measured clip."""
    measured = [row for row in rows if row.face_sim is not None or row.face_detect_rate is not None]
    if threshold is None or not measured:
        return None
    verified = sum(row.face_sim is not None and row.face_sim >= threshold for row in measured)
    return VerifiedShare(verified, len(measured), len(rows) - len(measured))


def read(run: Run, identity_id: str, version: str, threshold: float | None) -> VerifiedShare | None:
    """Read the verified share of a published version, or None if it was not measured. Raises StorageError."""
    return count(of_version(read_held_out(run, identity_id, version), version), threshold)


def threshold_of(run: Run) -> float | None:
    """Return the face similarity from which the run's clips are verified, or None if its recipe gives none."""
    try:
        return run.recipe().evaluation.same_person
    except MagicIDError:  # For example, another release wrote the recipe.
        return None
