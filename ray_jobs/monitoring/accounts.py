"""Records each identity's progress, cost and outcome, and the inputs that a run rejected.

The ledger is the set of files in the run directory that holds one record per person. Costs are in device-seconds:
GPU-seconds, or worker-seconds in a run without GPUs. The HTTP endpoint bills that time for the people whom its clients
have enrolled, so their costs are still counted after a deletion has removed their record (`forget`).
"""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from magicid.errors import MagicIDError
from magicid.people.images.photo_choice import is_about_collection
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.runs import charges, layout, ledger, lifecycle
from magicid.runs.directory import Run
from magicid.runs.ledger import Ledger
from magicid.schema import ClipSummary, Identity, Rejected, to_row
from magicid.utils import ids
from ray_jobs.monitoring.job_rows import JobRows
from ray_jobs.monitoring.metrics import devices
from ray_jobs.monitoring.progress import Display
from ray_jobs.monitoring.tracing import Traces

PROGRESS_STEP = 0.02  # the ledger is updated when a stage has advanced by this fraction
RECORDING_INTERVAL_S = 60.0  # a running training's time reaches the ledger in steps of this length
MAX_LOGGED_ROWS = 20  # bad manifest rows logged per read; one misnamed column makes every row bad
FLAGGED_KINDS = ("adapter", "prompt")  # reported, but still published or used


class Accounts:
    """Reports a run's events to the ledger of identity states, the console, Prometheus and OpenTelemetry.

    Several threads may call it at once. Of a deleted identity's events, only an enrolled person's costs are kept.

    Args:
        metrics: a `metrics.FleetMetrics`.
        clock: returns Unix seconds, for the arrival, start and end times in the ledger.

    Attributes:
        rejected: the inputs that this driver skipped or flagged, with the reasons.
        begun: the identities that this driver has started or resumed.
        rows: opens the progress rows of the job's stages.
    """

    def __init__(
        self,
        recipe: Recipe,
        run: Run,
        run_ledger: Ledger,
        display: Display,
        metrics: Any,
        traces: Traces,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.recipe = recipe
        self.run = run
        self.ledger = run_ledger
        self.display = display
        self.metrics = metrics
        self.traces = traces
        self.clock = clock
        self.rows = JobRows(display, run_ledger, clock)
        self.rejected: list[Rejected] = []
        self.begun: set[str] = set()
        self._rejected_clips: defaultdict[str, set[str]] = defaultdict(set)  # clip ids by identity id
        self._devices = devices(recipe)
        self._running_seconds: dict[str, float] = {}  # the elapsed time of each identity's running training
        # the device-seconds of enrolled people who have no record any more
        self._deleted_seconds: dict[str, float] = {}
        self._lock = threading.Lock()  # guards `rejected` and `_deleted_seconds`
        self._logged_ledger_error: MagicIDError | None = None  # avoids logging the same error twice

    def begin(self, row: ManifestRow) -> None:
        """Mark an identity as running, and start its trace."""
        began = self.ledger.records[row.id].began
        with self._lock:  # the new attempt reports again what still applies
            self.begun.add(row.id)
            if began is not None or self.ledger.records[row.id].revision > 1:
                self.rejected = [item for item in self.rejected if item.name != row.id]
        self.ledger.apply(row.id, lifecycle.Started(self.clock()))
        self.traces.begin(row.id, row.owner)

    def progress(self, identity_id: str, stage: str, done: float, total: float) -> None:
        """Record in the ledger and the trace that an identity has finished `done` of a stage's steps or clips."""
        record = self.ledger.records.get(identity_id)
        if record is None or record.state != ledger.RUNNING:  # deleted or cancelled meanwhile
            return
        milestone = record.stage != stage or record.total != total or done in (0, total)
        if milestone or abs(done - record.done) >= PROGRESS_STEP * total:
            self.ledger.apply(identity_id, lifecycle.Progressed(stage, done, total))
            self.traces.stage(identity_id, stage)

    def report(self) -> None:
        """Update the Prometheus gauges and, for a large run, the overall progress bar.

        If the ledger could not be written, this also logs that error once.
        """
        records = list(self.ledger.records.values())
        self.metrics.report(records, self.clock())
        self.rows.show_identities(records)
        if self.ledger.problem and self.ledger.problem is not self._logged_ledger_error:
            self._logged_ledger_error = self.ledger.problem
            self.display.say(
                f"the ledger could not be written and will be retried: {self._logged_ledger_error}", "yellow"
            )

    # ---- costs ------------------------------------------------------------------------------------------------

    def add_training(self, identity_id: str, stage: str, tries: int, seconds: float) -> None:
        """Record the attempts of a finished training stage, and the part of its `seconds` that is not recorded yet."""
        recorded = self._running_seconds.pop(identity_id, 0.0) // RECORDING_INTERVAL_S * RECORDING_INTERVAL_S
        self._charge(identity_id, {stage: max(0.0, seconds - recorded) * self._devices[stage]})
        if not self.ledger.apply(identity_id, lifecycle.TrainingEnded(stage, tries)):
            return
        self.metrics.tried(stage, tries)
        self.traces.attempts(identity_id, stage, tries)

    def add_training_time(self, identity_id: str, stage: str, seconds: float) -> None:
        """Add the elapsed time of a running training to the Prometheus counter, and its whole minutes to the ledger.

        The time is then charged even if the driver dies before the training ends.
        """
        self.metrics.spent(identity_id, {stage: seconds * self._devices[stage]})
        before = self._running_seconds.get(identity_id, 0.0)
        self._running_seconds[identity_id] = before + seconds
        if intervals := (before + seconds) // RECORDING_INTERVAL_S - before // RECORDING_INTERVAL_S:
            self._charge(identity_id, {stage: intervals * RECORDING_INTERVAL_S * self._devices[stage]})

    def add_clips(self, made: Sequence[ClipSummary]) -> None:
        """Record the device-seconds and the generation attempts of finished clips."""
        costs: dict[str | None, Counter[str]] = {}
        for clip in made:
            costs.setdefault(clip.identity_id, Counter()).update(clip.seconds)  # type: ignore[arg-type]  # floats add too
        for identity_id, worked in costs.items():
            seconds = {stage: value * self._devices[stage] for stage, value in worked.items()}
            self.metrics.spent(identity_id, seconds)
            if identity_id is not None:
                self._charge(identity_id, seconds)
        self.metrics.tried("GenerateClips", sum(clip.attempts for clip in made))

    def _charge(self, identity_id: str, seconds: Mapping[str, float]) -> None:
        with self._lock:
            if identity_id in self._deleted_seconds:
                self._deleted_seconds[identity_id] += sum(seconds.values())
            else:
                self.ledger.apply(identity_id, lifecycle.Charged(seconds))

    def store_charge(self, identity_id: str) -> None:
        """Pass a forgotten person's total so far to the endpoint. Raises StorageError."""
        if seconds := self._deleted_seconds.get(identity_id):
            charges.put(self.run, identity_id, seconds)

    def store_final_charge(self, identity_id: str) -> None:
        """Store a forgotten person's total and stop counting, once no worker has work for them. Raises StorageError."""
        self.store_charge(identity_id)
        self._deleted_seconds.pop(identity_id, None)

    # ---- rejections -------------------------------------------------------------------------------------------

    def reject(self, kind: str, name: str, error: MagicIDError) -> None:
        """Record and log an input that is skipped or flagged. The run continues."""
        with self._lock:
            self.rejected.append(Rejected(kind, name, error.problem, error.action))
        if kind == "adapter" and self.display.variant:  # The advice is about repairing a served adapter.
            problem = error.problem.removeprefix("published, but ").replace("was published", "was kept")
            self.display.say(f"flagged adapter {name}@{self.display.variant}: {problem}", "yellow")
            return
        verb = "flagged" if kind in FLAGGED_KINDS else "skipped"
        self.display.say(f"{verb} {kind} {name}: {error}", "yellow")

    def photos(self, row: ManifestRow, person: Identity, reported: Sequence[str] = ()) -> None:
        """Report the photos that failed the checks and the warnings about the others, except those in `reported`."""
        listed = len(person.originals or row.photos)  # The row may have gained photos since the check.
        left_out = max(0, listed - len(person.photos))  # each has a warning, and those come first
        # Photos outside a large collection's sample have no warning.
        left_out = next((index for index, text in enumerate(person.warnings) if is_about_collection(text)), left_out)
        for warning in person.warnings[:left_out]:
            if warning not in reported:
                self.reject("photo", row.id, MagicIDError(warning, "replace the photo, or leave it out"))
        for remark in person.warnings[left_out:]:
            if remark not in reported:
                self.display.say(f"{row.id}: {remark}", "yellow")

    def reject_clips(self, failed: Iterable[ClipSummary]) -> None:
        """Record the clips that failed on every attempt. A shared clip is reported once, not once per identity."""
        for clip in failed:
            name = clip.identity_id
            error = MagicIDError(str(clip.again), "the run continues; run it again to retry")
            if name is not None:
                if not self.ledger.apply(
                    name, lifecycle.ClipFailed(f"clip {clip.clip_id}: {clip.again}", error.action)
                ):
                    continue  # cancelled or deleted meanwhile
                self._rejected_clips[name].add(clip.clip_id)
            self.reject("clip", clip.clip_id, error)

    def reject_rows(self, rows: Sequence[Rejected]) -> None:
        """Record unreadable manifest rows that are not recorded yet, and log at most `MAX_LOGGED_ROWS` of them."""
        known = set(self.rejected)
        new = [row for row in dict.fromkeys(rows) if row not in known]
        with self._lock:
            self.rejected += new
        for row in new[:MAX_LOGGED_ROWS]:
            self.display.say(f"skipped {row.kind} {row.name}: {MagicIDError(row.problem, row.action)}", "yellow")
        if len(new) > MAX_LOGGED_ROWS:
            more = f"{len(new) - MAX_LOGGED_ROWS} more rows of the manifest: `magicid identities check` lists them"
            self.display.say(f"skipped {more}", "yellow")

    # ---- outcomes ---------------------------------------------------------------------------------------------

    def _end(self, identity_id: str, event: lifecycle.Event) -> bool:
        """Apply an event that ends an identity's training, and close its trace. Return False if it had ended before."""
        if not self.ledger.apply(identity_id, event):
            return False
        if record := self.ledger.records.get(identity_id):
            problem = record.problem if record.state == ledger.FAILED else None
            self.traces.end(identity_id, record.state, problem, record.adapter)
        return True

    def previewed(self, identity_id: str, version: str) -> None:
        """Record and log that an identity's SFT adapter was published as a preview."""
        self.ledger.apply(identity_id, lifecycle.Previewed(version))
        self.display.say(f"published a preview of {identity_id}: {version}")

    def published(
        self, identity_id: str, version: str, revision: int, *, promoted: bool, sft_fallback: str = ""
    ) -> None:
        """Record and log the finished version of an identity's revision. Its evaluation is still to come."""
        self.ledger.apply(identity_id, lifecycle.Published(version, revision, promoted, sft_fallback))
        if variant := self.display.variant:
            self.display.say(f"trained {identity_id}@{variant}: {version}, which is not served")
        else:
            self.display.say(f"published {identity_id}: {version}")

    def done(self, identity_id: str) -> None:
        """Mark an identity as done, once its adapter is published and evaluated."""
        self._end(identity_id, lifecycle.Finished(self.clock()))

    def cancelled(self, identity_id: str) -> None:
        """Mark an unfinished identity as cancelled, and log that."""
        if self._end(identity_id, lifecycle.Cancelled(self.clock())):
            self.display.say(f"cancelled {identity_id}", "yellow")

    def failed(self, identity_id: str, error: MagicIDError) -> None:
        """Mark an identity as failed, and report the error."""
        if self._end(identity_id, lifecycle.Failed(error, self.clock())):
            self.reject("identity", identity_id, error)

    def forget(self, identity_id: str) -> None:
        """Drop the ledger record, the trace and the rejections of a person who was deleted."""
        with self._lock:
            if (record := self.ledger.records.get(identity_id)) and ids.is_enrolled(identity_id):
                self._deleted_seconds.setdefault(identity_id, record.device_seconds)
        try:
            self.ledger.forget(identity_id)
        finally:  # also if the storage is unavailable
            self.traces.end(identity_id, "deleted")
            clips = self._rejected_clips.pop(identity_id, set())
            with self._lock:
                self.rejected = [
                    row for row in self.rejected if not layout.REJECTED.row_names(to_row(row), identity_id, clips)
                ]
