"""Shows progress as bars in a terminal, and as plain lines elsewhere (`ray job logs`, CI)."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from types import TracebackType

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.text import Text

from magicid.operations.status import duration

LINE_EVERY_S = 10.0
# The other training metrics need the report's explanations, so only the report and the training loggers show them.
_METRIC_FORMATS = {"loss": "loss {:.3g}", "accuracy": "{:.0%} of pairs ranked correctly", "likeness": "likeness {:.2f}"}


def describe_metrics(metrics: Mapping[str, float]) -> str:
    """Format a training step's metrics for a progress line, such as "loss 0.16, likeness 0.52"."""
    return ", ".join(text.format(metrics[name]) for name, text in _METRIC_FORMATS.items() if name in metrics)


class Display:
    """Prints log lines and named progress bars, each with an estimate of the remaining time."""

    def __init__(self, console: Console | None = None) -> None:
        self.console = console or Console()
        self._live = self.console.is_terminal
        self._progress = Progress(
            TextColumn("{task.description:<34}", markup=False),
            BarColumn(bar_width=30),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("left"),
            TimeRemainingColumn(),
            TextColumn("{task.fields[note]}", style="dim", markup=False),
            console=self.console,
            disable=not self._live,
        )
        self._bars: dict[str, TaskID] = {}
        self._last_printed: dict[str, float] = {}
        self._lock = threading.Lock()  # several waves report at the same time

    def __enter__(self) -> Display:
        self._progress.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._progress.stop()

    def say(self, text: str, style: str = "") -> None:
        """Print a line above the bars. Rich markup is not interpreted, because the text may come from users."""
        self.console.print(Text(text, style=style), soft_wrap=True)

    def show(self, name: str, done: int, total: int, note: str = "") -> None:
        """Set the bar `name` to `done` of `total`, and create it on first use."""
        with self._lock:
            if name not in self._bars:
                self._bars[name] = self._progress.add_task(name, total=total, note=note)
            self._progress.update(self._bars[name], completed=done, total=total, note=note)
            if not self._live:
                self._print_progress_line(name, done, total, note)

    def _print_progress_line(self, name: str, done: int, total: int, note: str) -> None:
        now, last = time.monotonic(), self._last_printed.get(name)
        if last is not None and (last == float("inf") or (done < total and now - last < LINE_EVERY_S)):
            return
        self._last_printed[name] = float("inf") if done >= total else now
        left = self._progress.tasks[list(self._bars).index(name)].time_remaining
        tail = f", about {duration(left)} left" if left and done < total else ""
        self.say(f"{name}: {done} of {total}{tail}{'  ' + note if note else ''}")
