"""Judges a job's GPUs by outcomes: a GPU is to blame for a failure if another GPU finishes the same item.

A GPU is *proven* once it has finished an item, and *suspect* while one of its failures is unexplained. Blame takes a
proven GPU's status away, and quarantines any other. A single mishap thus never stops a GPU that has worked.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import NamedTuple

from magicid._faults import quarantine_seconds


class GpuId(NamedTuple):
    """One GPU of the cluster. `device` is its id in CUDA_VISIBLE_DEVICES."""

    node_id: str
    node_name: str
    device: str

    def __str__(self) -> str:
        return f"GPU {self.device} of node {self.node_name}"


@dataclass(eq=False)
class OpenFailure:
    """An error or a crash that no other GPU has explained yet.

    Attributes:
        gpus: The GPUs that may have caused it. There are several if ranks that train together failed together.
        items: The block of each running item, by the item's key. A crash may have been caused by any of them.
        was_proven: Whether the GPUs were proven when it happened.
        waiting_since: The time since which the job has had no other GPU for the items.
        is_setup: Whether it would recur for any item, like a lack of memory.
        team: The id of the ranks that failed together, or "".
        is_inferred: Whether no rank has noticed anything wrong with its own GPU.
        is_recent: Whether the GPUs have finished nothing since.
    """

    workload: str
    gpus: set[GpuId]
    items: dict[str, str]
    problem: str
    was_proven: bool
    waiting_since: float
    is_setup: bool = False
    team: str = ""
    is_inferred: bool = False
    is_recent: bool = True


class GpuHealth:
    """The records of one job's GPUs. `report` receives a line for each quarantine, and `clock` returns seconds."""

    def __init__(self, report: Callable[[str], None], clock: Callable[[], float]) -> None:
        self.failures: list[OpenFailure] = []
        self.proven: set[GpuId] = set()
        self._report = report
        self._clock = clock
        self._quarantine_ends: dict[GpuId, float] = {}
        self._quarantines: Counter[GpuId] = Counter()

    def quarantined(self) -> set[GpuId]:
        """Return the GPUs that get no work now."""
        now = self._clock()
        return {gpu for gpu, end in self._quarantine_ends.items() if end > now}

    def recent_failures(self, gpu: GpuId) -> list[OpenFailure]:
        """Return the unexplained failures since a GPU last finished an item."""
        return [failure for failure in self.failures if failure.is_recent and gpu in failure.gpus]

    def failures_of(self, workload: str, key: str) -> list[OpenFailure]:
        """Return an item's unexplained failures."""
        return [failure for failure in self.failures if failure.workload == workload and key in failure.items]

    def failures_in(self, workload: str, block: str) -> list[OpenFailure]:
        """Return the unexplained failures of a block's items."""
        return [each for each in self.failures if each.workload == workload and block in each.items.values()]

    def prove(self, gpus: Collection[GpuId]) -> None:
        """Record that these GPUs have finished an item."""
        self.proven.update(gpus)
        for gpu in gpus:
            self._quarantines.pop(gpu, None)
            for failure in self.recent_failures(gpu):
                failure.is_recent = False

    def explain(self, workload: str, key: str, gpus: Collection[GpuId]) -> None:
        """Record that these GPUs had no trouble with an item, and blame the others on which it failed."""
        for failure in self.failures_of(workload, key):
            del failure.items[key]
            if not failure.gpus.isdisjoint(gpus):
                self.failures.remove(failure)
            elif not failure.items:
                self.failures.remove(failure)
                self._blame(failure)

    def dismiss(self, failures: Collection[OpenFailure]) -> None:
        """Forget failures without blaming their GPUs."""
        self.failures = [failure for failure in self.failures if failure not in failures]

    def end_quarantines(self) -> None:
        """Give all GPUs a new start, because a Python program may resume the job in the same Ray session."""
        self._quarantine_ends.clear()
        self._quarantines.clear()

    def _blame(self, failure: OpenFailure) -> None:
        if len(failure.gpus) > 1:  # Most of them are healthy.
            return
        (gpu,) = failure.gpus
        self.proven.discard(gpu)
        if failure.was_proven or gpu in self.quarantined():
            return
        seconds = quarantine_seconds(self._quarantines[gpu])
        self._quarantines[gpu] += 1
        self._quarantine_ends[gpu] = self._clock() + seconds
        self._report(
            f"{gpu} is quarantined for {seconds / 60:g} minutes, because another GPU did the work that it failed: "
            f"{failure.problem}. It is still billed, so repair or replace its node."
        )
