"""A progress display on a simulated clock."""

import io

from rich.console import Console

from ray_jobs.monitoring.progress import Display


class Screen:
    """Tests set the time through `now`."""

    def __init__(self, *, is_terminal=False, width=80):
        self.now = 0
        self._output = io.StringIO()
        console = Console(
            file=self._output,
            width=width,
            height=24,
            color_system=None,
            force_terminal=is_terminal,
            force_interactive=is_terminal,
            get_time=lambda: self.now,
        )
        self.display = Display(console)

    def lines(self):
        """Return everything that was printed."""
        return self._output.getvalue().splitlines()

    def bars(self):
        """Return the lines that a terminal shows below its history."""
        lines = self.display.console.render_lines(self.display._render())
        return ["".join(segment.text for segment in line).rstrip() for line in lines]
