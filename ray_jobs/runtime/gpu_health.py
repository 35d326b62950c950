"""Tells a broken GPU from an item that crashes every GPU, by what each GPU has done since its last success."""

from __future__ import annotations

import enum
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from magicid._faults import FAILURES_IN_A_ROW, EveryItemFails

CRASHES_BEFORE_QUARANTINE = 2
FIRST_QUARANTINE_S = 600.0
LONGEST_QUARANTINE_S = 4 * 3600.0


class GpuId(NamedTuple):
    """One GPU of the cluster. `device` is its id in CUDA_VISIBLE_DEVICES."""

    node_id: str
    node_name: str
    device: str

    def __str__(self) -> str:
        return f"GPU {self.device} of node {self.node_name}"


class Admission(enum.Enum):
    """What a new process may do on its GPU."""

    TRUSTED = enum.auto()  # A crash costs its item an attempt.
    ON_TRIAL = enum.auto()  # A crash does not, because the GPU is the likelier cause.
    REFUSED = enum.auto()  # The process must exit, so that the GPU can be quarantined.


@dataclass
class _Record:
    has_worked: bool = False
    crashed_items: list[str] = field(default_factory=list)
    quarantines: int = 0
    problem: str = ""


class GpuHealth:
    """The records of one job's GPUs."""

    def __init__(self) -> None:
        self._records: defaultdict[GpuId, _Record] = defaultdict(_Record)

    def succeeded(self, gpu: GpuId) -> None:
        """Record that a GPU finished some work, which clears it of suspicion."""
        self._records[gpu] = _Record(has_worked=True)

    def crashed(self, gpu: GpuId, item: str, problem: str) -> None:
        """Record that a process died or lost its GPU while it worked on an item."""
        self._records[gpu].crashed_items.append(item)
        self._records[gpu].problem = problem

    def is_suspect(self, gpu: GpuId) -> bool:
        """Return whether a GPU has finished nothing since its last crash."""
        return bool(self._records[gpu].crashed_items)

    def admit(self, gpu: GpuId, *, has_alternative: bool) -> Admission:
        """Decide about a new process. `has_alternative` says whether another GPU is free or works for the job.

        Raises:
            EveryItemFails: Different items crashed this GPU, and the job has no other.
        """
        record = self._records[gpu]
        if not has_alternative:
            if len(set(record.crashed_items)) < FAILURES_IN_A_ROW:
                return Admission.TRUSTED
            self._records.clear()  # A Python program may resume the job in the same Ray session.
            problem = f"no GPU works, and {len(record.crashed_items)} processes in a row crashed. {record.problem}"
            raise EveryItemFails(problem, "see the worker's log and `magicid check`")
        if len(record.crashed_items) >= CRASHES_BEFORE_QUARANTINE + record.quarantines:
            return Admission.REFUSED
        is_untried = not record.has_worked and any(other.has_worked for other in self._records.values())
        return Admission.ON_TRIAL if record.crashed_items or is_untried else Admission.TRUSTED

    def quarantine_seconds(self, gpu: GpuId) -> float:
        """Return the length of a GPU's next quarantine, which doubles each time."""
        return min(FIRST_QUARANTINE_S * 2.0 ** self._records[gpu].quarantines, LONGEST_QUARANTINE_S)

    def end_quarantine(self, gpu: GpuId) -> None:
        """Allow the GPU one more crash, because an item may have caused the earlier ones."""
        self._records[gpu].quarantines += 1
