"""Records a wave's progress through one stage in the run's ledger, and shows it on the progress bars.

A wave is a group of people who are trained together. The ledger stores each person's stage, progress and GPU time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager

from magicid.schema import Clip, ClipSummary
from ray_jobs.clips import passes
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.monitoring.job_rows import TrainingRows
from ray_jobs.monitoring.progress import Row
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.training.turns import STOPPED, Training, TrainingOutcome, Turn

_ROUND_STAGES = ("trained clips", "validation clips")  # the clip stages that each HPO round repeats


class ClipProgress:
    """Counts a stage's clips for each person in the ledger, and for the whole wave on a progress bar."""

    def __init__(
        self,
        accounts: Accounts,
        stage: str,
        identity_ids: Collection[str],
        wanted: Collection[passes.Key],
        stored: Collection[passes.Key],
    ) -> None:
        self._accounts = accounts
        self._stage = stage
        self._identity_ids = identity_ids
        # The base model's shared clips count under None.
        self._wanted = Counter(identity_id for identity_id, _ in wanted)
        self._done = Counter(identity_id for identity_id, _ in stored)

    def record_start(self) -> None:
        """Record that everyone has reached the stage."""
        for identity_id in self._identity_ids:
            self._record(identity_id)

    def showing_bar(self, people: Sequence[WaveMember], gpus: float) -> AbstractContextManager[Row]:
        """Return a context that shows these people's progress bar, for actors that each need `gpus`."""
        hpo_round = 1
        if self._stage in _ROUND_STAGES:
            hpo_round = min((person.hpo_round for person in people), default=1)
        identity_ids = [person.id for person in people]
        return self._accounts.rows.pool(
            self._stage, identity_ids, self._wanted.total(), gpus=gpus, done=self._done.total(), hpo_round=hpo_round
        )

    def on_generated(self, bar: Row, block: Sequence[Clip | ClipSummary]) -> None:
        """Count a block of generated clips, which all have the same person."""
        bar.count({passes.result_key(clip): _failure_reason(clip) for clip in block})
        identity_id = block[0].identity_id
        if identity_id is not None and identity_id in self._identity_ids:
            self._done[identity_id] += len(block)
            self._record(identity_id)

    def on_stored(self, bar: Row, block: list[ClipSummary]) -> None:
        """Charge a block's device time, and show the clips whose scoring has failed since they were counted."""
        bar.count({passes.result_key(clip): _failure_reason(clip) for clip in block})
        self._accounts.add_clips(block)

    def _record(self, identity_id: str) -> None:
        self._accounts.progress(identity_id, self._stage, self._done[identity_id], self._wanted[identity_id])


class TrainingProgress:
    """Records the steps, device time and outcomes of a stage's trainings, and shows them on one bar per person.

    Args:
        on_success: receives the id of each person whose training has succeeded. It runs in the polling loop, so it
            must return at once.
    """

    def __init__(
        self,
        accounts: Accounts,
        stage: str,
        trainings: Sequence[Training],
        bars: TrainingRows,
        on_success: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._on_success = on_success
        self.bars = bars
        self.outcomes: dict[str, TrainingOutcome] = {}
        self._accounts = accounts
        self._stage = stage
        self._trainings = {training.identity_id: training for training in trainings}
        self._recorded_steps: dict[str, int] = {}
        self._recorded_seconds: dict[str, float] = {}

    def unfinished(self) -> list[Training]:
        """List the trainings that have no outcome yet."""
        return [training for identity_id, training in self._trainings.items() if identity_id not in self.outcomes]

    def on_progress(self, turn: Turn) -> None:
        """Record a running training's current step. This is called every second, although a step may take minutes."""
        identity_id = turn.training.identity_id
        if self._recorded_steps.get(identity_id) != turn.step:
            self._recorded_steps[identity_id] = turn.step
            self._accounts.progress(identity_id, self._stage, turn.step, turn.training.steps)
        self.bars.advance(identity_id, turn.step, turn.metrics)
        recorded_s = self._recorded_seconds.get(identity_id, 0.0)
        self._recorded_seconds[identity_id] = turn.seconds
        new_s = turn.seconds - recorded_s if turn.seconds >= recorded_s else turn.seconds  # A new trainer starts at 0.
        self._accounts.add_training_time(identity_id, self._stage, turn.slots * new_s)

    def on_end(self, identity_id: str, outcome: TrainingOutcome) -> None:
        """Record a training's final outcome."""
        self.outcomes[identity_id] = outcome
        steps = self._trainings[identity_id].steps
        if outcome.metrics:
            self.bars.advance(identity_id, steps, outcome.metrics)
        self.bars.end(identity_id, outcome.error, was_cancelled=outcome.error == STOPPED)
        self._accounts.add_training(identity_id, self._stage, outcome.tries, outcome.seconds)
        if not outcome.error:  # Show the completion now, because the rest of the wave may take long.
            self._accounts.progress(identity_id, self._stage, steps, steps)
            self._on_success(identity_id)


def _failure_reason(clip: Clip | ClipSummary) -> str:
    """Return why a clip could not be generated or scored, or "" if it has not failed."""
    return (clip.again if isinstance(clip, ClipSummary) else clip.error) or ""
