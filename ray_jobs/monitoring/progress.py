"""Shows the progress of a job, a pilot or a batch: as bars in a terminal, and as plain lines elsewhere."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager

from rich.console import Console, RenderableType
from rich.live import Live
from rich.text import Text

from magicid.operations.status import duration
from magicid.utils.terminal import escape_controls
from ray_jobs.monitoring import bars
from ray_jobs.monitoring.time_left import TimeLeft
from ray_jobs.runtime.worker_activity import Activity, EventChannel

LINE_EVERY_S = 10.0
# The other training metrics need the report's explanations, so only the report and the training loggers show them.
_METRIC_FORMATS = {"loss": "loss {:.3g}", "accuracy": "{:.0%} of pairs ranked correctly", "likeness": "likeness {:.2f}"}


def describe_metrics(metrics: Mapping[str, float]) -> str:
    """Format a training step's metrics for a progress line, such as "loss 0.16, likeness 0.52"."""
    return ", ".join(text.format(metrics[name]) for name, text in _METRIC_FORMATS.items() if name in metrics)


class Display:
    """Prints log lines, and below them a row for each running stage. Several threads may use it at once.

    Attributes:
        variant: the pilot's current variant, with which the names of new rows begin; empty outside a variant.
        rows: the rows that have not ended.
    """

    def __init__(self, console: Console | None = None) -> None:
        self.console = console or Console()
        self.channel = EventChannel()
        self.variant = ""
        self.rows: list[Row] = []
        self._named: dict[str, Row] = {}
        self._live = Live(console=self.console, get_renderable=self._render, refresh_per_second=2, transient=True)

    def __enter__(self) -> Display:
        if self.console.is_interactive:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.end_rows()
        self._live.stop()
        self.channel.close()

    def say(self, text: str, style: str = "") -> None:
        """Print lines above the bars. Markup and control characters stay text, because users may have written them."""
        self.console.print(Text("\n".join(map(escape_controls, text.split("\n"))), style=style), soft_wrap=True)

    @contextmanager
    def for_variant(self, name: str) -> Iterator[None]:
        """Name a pilot's variant in the block's rows and messages. No count carries over into or out of the block."""
        self.end_rows()
        self.variant = name
        try:
            yield
        finally:
            self.end_rows()
            self.variant = ""

    def begin(self, name: str, total: int, done: int = 0, *, is_visible: bool = True) -> Row:
        """Start a new count. `done` items were finished earlier. Call `Row.end` when the stage is over."""
        name = f"{self.variant}: {name}" if self.variant else name
        row = Row(self, escape_controls(name), total, done, is_visible)
        self.rows.append(row)
        return row

    @contextmanager
    def stage(self, name: str, total: int, *, gpus: float, done: int = 0, is_visible: bool = True) -> Iterator[Row]:
        """Yield the row of a stage whose actor pools this thread runs within the block.

        Args:
            gpus: the GPUs that one actor needs.
            done: the number of items that were finished earlier. If that is all of them, nothing is shown.
        """
        row = self.begin(name, total, done, is_visible=is_visible and done < total)
        try:
            with Activity(self.channel, gpus, row.wait, row.time_item, row.forget_workers).watching():
                row.log()
                yield row
        finally:
            row.end()

    def show(
        self,
        name: str,
        done: int,
        total: int,
        note: str = "",
        *,
        failed: int = 0,
        waiting: str = "",
        estimate: Callable[[], float | None] | None = None,
    ) -> None:
        """Set the row `name`, which ends at its total. If further work follows, a new count starts under that name.

        `Row` describes the other arguments.
        """
        is_complete = done + failed >= total
        row = self._named.get(name)
        if row is None or (row.has_ended and not is_complete):
            row = self._named[name] = self.begin(name, total, done)
            row.failed = failed
        row.total = total
        row.waiting = waiting
        row.estimate = estimate
        row.update(done, note, failed=failed)
        if is_complete:
            row.end()

    def end_rows(self) -> None:
        """End all rows, so that later output follows them."""
        for row in self.rows.copy():
            row.end()
        self._named.clear()

    def remove(self, row: Row) -> None:
        """Move an ended row from the bars into the terminal's history, so that the bars never outgrow the screen."""
        self.rows.remove(row)
        if self.console.is_interactive and row.is_visible:
            self._live.refresh()
            self.console.print(bars.render([row.bar()], self.console.width))

    def _render(self) -> RenderableType:
        return bars.render([row.bar() for row in self.rows.copy() if row.is_visible], self.console.width)


class Row:
    """The progress of one stage. `Display` creates it.

    Attributes:
        done, failed: the numbers of items that have succeeded and failed.
        waiting: what the stage is waiting for; empty while it works.
        estimate: returns the remaining seconds, for a row whose caller knows more than the counts.
        is_visible: False if the row prints only its first failure.
    """

    def __init__(self, display: Display, name: str, total: int, done: int, is_visible: bool) -> None:
        self.name = name
        self.total = total
        self.done = done
        self.failed = 0
        self.waiting = ""
        self.estimate: Callable[[], float | None] | None = None
        self.is_visible = is_visible
        self.has_ended = False
        self._display = display
        self._clock = display.console.get_time
        self._began = self._clock()
        self._done_earlier = done
        self._note = ""
        self._succeeded: set[Hashable] = set()
        self._failures: set[Hashable] = set()
        self._by_worker = TimeLeft()
        self._finished_before_pool = done
        self._by_count = TimeLeft()  # for stages whose workers do not report single items
        self._logged: tuple[object, ...] = ()
        self._logged_at = -math.inf
        # Rich holds its own lock while it reads the row, so nothing may be printed under this one.
        self._lock = threading.Lock()

    def update(self, done: int, note: str = "", *, failed: int = 0) -> None:
        """Set the counts, and a note such as the loss."""
        with self._lock:
            added = done + failed - self.done - self.failed
            if added > 0:
                self._by_count.add(self._clock(), added)
            elif added < 0:  # The work restarts, and its jump to a checkpoint will say nothing about its speed.
                self._by_count = TimeLeft()
            self.done = done
            self.failed = failed
            self._note = note
        self.log()

    def count[K: Hashable](self, problems: Mapping[K, str]) -> None:
        """Count finished items, each with its problem or with "". An item's later outcome replaces its earlier one."""
        for item, problem in problems.items():
            if problem and not self._failures:
                self.print_first_failure(problem)
            (self._failures if problem else self._succeeded).add(item)
            (self._succeeded if problem else self._failures).discard(item)
        self.waiting = ""
        self.update(self._done_earlier + len(self._succeeded), failed=len(self._failures))

    def print_first_failure(self, problem: str) -> None:
        """Print the cause of the stage's first failure. The others are listed when the stage has ended."""
        self._display.say(f"{self.name}: first failure: {escape_controls(problem)}", "yellow")

    def wait(self, reason: str) -> None:
        """Set what the stage is waiting for, or "" if it works."""
        self.waiting = reason
        self.log()

    def time_item(self, worker: str, age_s: float) -> None:
        """Record for the time left that a worker finished an item `age_s` seconds ago."""
        with self._lock:
            self._by_worker.add(self._clock() - age_s, worker=worker)

    def forget_workers(self) -> None:
        """Start a new estimate for a new pool, which repeats the items that the previous one did not return."""
        with self._lock:
            self._by_worker = TimeLeft()
            self._by_count = TimeLeft()
            self._finished_before_pool = self.done + self.failed

    def end(self) -> None:
        """Print the row for the last time. Further calls do nothing."""
        with self._lock:
            if self.has_ended:
                return
            self.has_ended = True
        self._display.remove(self)
        self._print_line()

    def seconds_left(self) -> float | None:
        """Estimate the remaining seconds. Return None before a worker has finished two items, and after a stall."""
        if self.estimate:
            return self.estimate()
        with self._lock:
            # The workers' reports are ahead of the count, which includes only whole blocks. But a result can overtake
            # its worker's last report, so the count takes over only if further reports are missing.
            reported = self._finished_before_pool + self._by_worker.items
            finished = max(reported, self.done + self.failed - self._by_worker.workers)
            return self._time_left().seconds(self.total - finished, self._clock())

    def bar(self) -> bars.Bar:
        """Return the row's current contents."""
        return bars.Bar(self.name, self.done, self.failed, self.total, self._status(), self._note)

    def log(self) -> None:
        """Print a plain line if the row has changed, at most once in `LINE_EVERY_S`. `end` prints the last line."""
        is_stalled = self._stalled_minutes() > 0
        state = (self.done, self.failed, self.total, self.waiting, self._note, self._by_worker.items, is_stalled)
        with self._lock:
            if self.has_ended or (self._is_complete() and not self.waiting):
                return
            if state == self._logged or self._clock() - self._logged_at < LINE_EVERY_S:
                return
            self._logged = state
            self._logged_at = self._clock()
        self._print_line()

    def _time_left(self) -> TimeLeft:
        return self._by_worker if self._by_worker.items else self._by_count

    def _stalled_minutes(self) -> int:
        with self._lock:
            return 0 if self.estimate else int(self._time_left().stalled_seconds(self._clock()) / 60)

    def _is_complete(self) -> bool:
        return self.done + self.failed >= self.total

    def _status(self) -> str:
        if self.has_ended:
            return f"took {duration(self._clock() - self._began)}" if self._is_complete() else "stopped"
        if self.waiting:
            return self.waiting
        if self._is_complete():
            return "finishing"
        if left := self.seconds_left():
            return f"about {duration(max(1, left))} left"
        minutes = self._stalled_minutes()
        return f"no progress for {minutes} min" if minutes else "running"

    def _print_line(self) -> None:
        if self.is_visible and not self._display.console.is_interactive:
            failed = f", {self.failed} failed" if self.failed else ""
            line = f"{self.name}: {self.done} of {self.total}{failed}, {self._status()}  {self._note}"
            self._display.say(line.rstrip())
