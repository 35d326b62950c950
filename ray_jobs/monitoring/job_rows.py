"""Decides which rows a training job's progress display shows, and names them.

A row is one line in the terminal or the job's log, such as "photo clips, 2 people: 9 of 11, about 1 s left".

People who share a pool of workers share a row, because each person's remaining time depends on the others' clips. Each
training has its own row. A large run shows only one row, for all its identities.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager

from magicid.operations._remaining_time import estimate_remaining_seconds
from magicid.runs import ledger
from ray_jobs.monitoring.progress import Display, Row, describe_metrics
from ray_jobs.runtime.worker_activity import Activity

MAX_DETAILED_PEOPLE = 8  # runs with at most this many identities show their stages


class TrainingRows:
    """The rows of the people who are trained together (a wave), by identity id."""

    def __init__(self, rows: Mapping[str, Row]) -> None:
        self._rows = rows
        self._started: set[str] = set()
        self._has_failure = False

    def wait(self, reason: str) -> None:
        """Show why the trainings without a worker have not started."""
        for name, row in self._rows.items():
            row.wait("" if name in self._started else reason)

    def advance(self, identity_id: str, step: int, metrics: Mapping[str, float]) -> None:
        """Show a running training's step and metrics."""
        self._started.add(identity_id)
        row = self._rows[identity_id]
        row.waiting = ""
        row.update(step, describe_metrics(metrics))

    def requeue(self, identity_id: str) -> None:
        """Show that a training waits for a new worker."""
        self._started.discard(identity_id)

    def end(self, identity_id: str, error: str, *, was_cancelled: bool = False) -> None:
        """End a training's row. The first failure is printed now, because the rest of the wave may take hours."""
        row = self._rows[identity_id]
        if not error:
            row.done = row.total
        elif not (was_cancelled or self._has_failure):
            self._has_failure = True
            row.print_first_failure(error)
        row.end()


class JobRows:
    """Opens the rows of one job. `clock` returns Unix seconds."""

    def __init__(self, display: Display, run_ledger: ledger.Ledger, clock: Callable[[], float]) -> None:
        self._display = display
        self._ledger = run_ledger
        self._clock = clock
        self._began = clock()
        self._has_summary = False

    def pool(
        self, stage: str, people: Sequence[str], total: int, *, gpus: float = 0.0, done: int = 0, hpo_round: int = 1
    ) -> AbstractContextManager[Row]:
        """Return a context that shows one row while an actor pool processes the photos or clips of these people."""
        name = _name(stage, people, hpo_round)
        return self._display.stage(name, total, gpus=gpus, done=done, is_visible=self._is_detailed())

    @contextmanager
    def trainings(self, stage: str, trainings: Sequence[tuple[str, int, int]], gpus: float) -> Iterator[TrainingRows]:
        """Yield the rows of the trainings that this thread runs within the block.

        Args:
            trainings: the identity id, the HPO round and the number of steps of each.
            gpus: the GPUs that each training needs.
        """
        rows = {
            name: self._display.begin(_name(stage, [name], hpo_round), steps, is_visible=self._is_detailed())
            for name, hpo_round, steps in trainings
        }
        shown = TrainingRows(rows)
        try:
            with Activity(self._display.channel, gpus, shown.wait).watching():
                yield shown
        finally:
            for row in rows.values():
                row.end()

    def show_identities(self, records: Sequence[ledger.Record]) -> None:
        """Update a large run's row, whose time left is that of `magicid status`."""
        self._has_summary |= not self._is_detailed()  # Deletions can make a run small again.
        if not self._has_summary:
            return
        states = Counter(record.state for record in records)
        stages = Counter(record.stage for record in records if record.state == ledger.RUNNING)
        hidden = [row for row in self._display.rows.copy() if not row.is_visible]
        is_waiting = hidden and all(row.waiting for row in hidden)
        failed_items = sum(row.failed for row in hidden)
        notes = [f"{failed_items} failed in running stages"] if failed_items else []
        notes += [f"{count} in {stage}" for stage, count in stages.items() if stage]
        self._display.show(
            "identities",
            states[ledger.DONE],
            len(records) - states[ledger.CANCELLED],
            ", ".join(notes),
            failed=states[ledger.FAILED],
            waiting=hidden[0].waiting if is_waiting else "",
            estimate=lambda: estimate_remaining_seconds(list(records), self._began, self._clock()),
        )

    def _is_detailed(self) -> bool:
        return len(self._ledger.records) <= MAX_DETAILED_PEOPLE


def _name(stage: str, people: Sequence[str], hpo_round: int) -> str:
    name = f"{stage} {people[0]}" if len(people) == 1 else f"{stage}, {len(people)} people"
    return f"{name}, round {hpo_round}" if hpo_round > 1 else name
