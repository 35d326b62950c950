"""The accounts of a run: how far each identity is, what it has cost, how it ended, and what was set aside."""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from magicid.errors import MagicIDError
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.runs import layout, ledger
from magicid.runs.directory import Run
from magicid.runs.ledger import Ledger
from magicid.schema import Identity, Made, Rejected, to_row
from ray_jobs.monitoring.metrics import devices
from ray_jobs.monitoring.progress import Display
from ray_jobs.monitoring.tracing import Traces

NOTED = 0.02  # progress of a stage is noted in such parts
SAID_ROWS = 20  # of the manifest's bad rows at one look; a column with another name makes every row one
SHOWN_EACH = 8  # up to so many identities have progress bars of their own


class Accounts:
    """Notes what happens to the identities of one run, for the ledger, the screen, Prometheus and traces.

    Several waves tell it at the same time. What is said of somebody who was deleted meanwhile is not kept.

    Args:
        metrics: a `metrics.FleetMetrics`.
        clock: Unix seconds, for what people see: arrivals and ends.

    Attributes:
        rejected: what was set aside at this start, and why.
    """

    def __init__(
        self,
        recipe: Recipe,
        run: Run,
        book: Ledger,
        display: Display,
        metrics: Any,
        traces: Traces,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.recipe, self.run, self.ledger, self.display = recipe, run, book, display
        self.metrics, self.traces, self.clock = metrics, traces, clock
        self.rejected: list[Rejected] = []
        self._clips_of: defaultdict[str, set[str]] = defaultdict(set)  # identity -> its clips among them
        self._devices = devices(recipe)
        self._lock = threading.Lock()  # of what is set aside
        self._unwritten: MagicIDError | None = None  # why the ledger was not, as it was last said

    def begin(self, row: ManifestRow) -> None:
        """An identity begins."""
        began = self.ledger.records[row.id].began
        if began is not None:  # why it failed before counts no longer
            with self._lock:
                self.rejected = [each for each in self.rejected if (each.kind, each.name) != ("identity", row.id)]
        self.ledger.update(row.id, state=ledger.RUNNING, stage="check", began=began or self.clock())
        self.traces.begin(row.id, row.owner)

    def progress(
        self, identity_id: str, stage: str, done: float, total: float, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Note how far an identity is.

        Args:
            done, total: of the stage: steps or clips.
            metrics: shown beside it.
        """
        record = self.ledger.records.get(identity_id)
        if record is None or record.state != ledger.RUNNING:  # deleted or cancelled meanwhile
            return
        news = record.stage != stage or record.total != total or done in (0, total)
        if news or abs(done - record.done) >= NOTED * total:
            self.ledger.update(identity_id, stage=stage, done=float(done), total=float(total))
            self.traces.stage(identity_id, stage)
        if len(self.ledger.records) <= SHOWN_EACH and total > 1:
            note = "  ".join(f"{key} {value:.3g}" for key, value in (metrics or {}).items())
            self.display.show(f"{stage} {identity_id}", int(done), int(total), note)

    def report(self) -> None:
        """Figures for Prometheus, and one line for many identities."""
        records = list(self.ledger.records.values())
        self.metrics.report(records, self.clock())
        if len(records) > SHOWN_EACH:
            stages = Counter(record.stage for record in records if record.state == ledger.RUNNING)
            over = sum(self.ledger.states[state] for state in (ledger.DONE, ledger.FAILED, ledger.CANCELLED))
            note = ", ".join(f"{count} in {stage}" for stage, count in stages.items())
            self.display.show("identities", over, len(records), note)
        if self.ledger.problem and self.ledger.problem is not self._unwritten:
            self._unwritten = self.ledger.problem
            self.display.say(f"the ledger could not be written and is tried again: {self._unwritten}", "yellow")

    # ---- costs ------------------------------------------------------------------------------------------------

    def add_training(self, identity_id: str, stage: str, tries: int, seconds: float) -> None:
        """Count what a training stage has cost."""
        if (record := self.ledger.records.get(identity_id)) is None:
            return
        self.ledger.update(identity_id, attempts={**record.attempts, stage: float(tries)})
        self.ledger.add_seconds(identity_id, **{stage: seconds * self._devices[stage]})
        self.metrics.tried(stage, tries)
        self.traces.attempts(identity_id, stage, tries)

    def trains(self, identity_id: str, stage: str, seconds: float) -> None:
        """Count seconds of a training under way, for Prometheus: the ledger learns them at its end."""
        self.metrics.spent(identity_id, {stage: seconds * self._devices[stage]})

    def add_clips(self, made: Sequence[Made]) -> None:
        """Count what clips that came out of the pools have cost."""
        costs: dict[str | None, Counter[str]] = {}
        for clip in made:
            costs.setdefault(clip.identity_id, Counter()).update(clip.seconds)  # type: ignore[arg-type]  # floats add too
        for identity_id, worked in costs.items():
            seconds = {stage: value * self._devices[stage] for stage, value in worked.items()}
            self.metrics.spent(identity_id, seconds)
            if identity_id is not None:
                self.ledger.add_seconds(identity_id, **seconds)
        self.metrics.tried("GenerateClips", sum(clip.attempts for clip in made))

    # ---- what cannot be used ----------------------------------------------------------------------------------

    def set_aside(self, kind: str, name: str, error: MagicIDError) -> None:
        """Report something that cannot be used, and go on."""
        with self._lock:
            self.rejected.append(Rejected(kind, name, error.problem, error.action))
        self.display.say(f"set aside {kind} {name}: {error}", "yellow")

    def photos(self, row: ManifestRow, person: Identity) -> None:
        """Report the photos of a checked person that are left out, and what was noted of the others."""
        left_out = max(0, len(row.photos) - len(person.photos))  # each has a warning, and those come first
        for warning in person.warnings[:left_out]:
            self.set_aside("photo", row.id, MagicIDError(warning, "replace the photo, or leave it out"))
        for remark in person.warnings[left_out:]:
            self.display.say(f"{row.id}: {remark}", "yellow")

    def set_aside_clips(self, failed: Iterable[Made]) -> None:
        """Report clips that were given up: each once, also one that is everybody's."""
        for clip in failed:
            name, error = clip.identity_id, MagicIDError(str(clip.again), "the others go on; run again to try it again")
            if name is not None:
                if (record := self.ledger.records.get(name)) is None:  # deleted meanwhile
                    continue
                self._clips_of[name].add(clip.clip_id)
                problem, count = f"clip {clip.clip_id}: {clip.again}", record.failed_clips + 1
                self.ledger.update(name, problem=problem, action=error.action, failed_clips=count)
            self.set_aside("clip", clip.clip_id, error)

    def set_aside_rows(self, rows: Sequence[Rejected]) -> None:
        """Report rows of the manifest that cannot be read: each once, and the first ones in full."""
        known = set(self.rejected)
        new = [row for row in dict.fromkeys(rows) if row not in known]
        with self._lock:
            self.rejected += new
        for row in new[:SAID_ROWS]:
            self.display.say(f"set aside {row.kind} {row.name}: {MagicIDError(row.problem, row.action)}", "yellow")
        if len(new) > SAID_ROWS:
            more = f"{len(new) - SAID_ROWS} more rows of the manifest: `magicid identities check` lists them"
            self.display.say(f"set aside {more}", "yellow")

    # ---- ends -------------------------------------------------------------------------------------------------

    def end(self, identity_id: str, **changes: Any) -> None:
        """An identity is where it stays."""
        self.ledger.update(identity_id, ended=self.clock(), **changes)
        if record := self.ledger.records.get(identity_id):
            problem = record.problem if record.state == ledger.FAILED else None
            self.traces.end(identity_id, record.state, problem, record.adapter)

    def done(self, identity_id: str, version: str) -> None:
        """An identity has its adapter."""
        self.end(identity_id, state=ledger.DONE, stage="publish", adapter=version)

    def failed(self, identity_id: str, error: MagicIDError) -> None:
        """An identity cannot go on."""
        if identity_id in self.ledger.records:
            self.end(identity_id, state=ledger.FAILED, problem=error.problem, action=error.action)
            self.set_aside("identity", identity_id, error)

    def forget(self, identity_id: str) -> None:
        """Drop the ledger record, the trace and the rejections of a person who was deleted."""
        try:
            self.ledger.forget(identity_id)
        finally:  # a storage may be away
            self.traces.end(identity_id, "deleted")
            clips = self._clips_of.pop(identity_id, set())
            with self._lock:
                self.rejected = [
                    row for row in self.rejected if not layout.REJECTED.row_names(to_row(row), identity_id, clips)
                ]
