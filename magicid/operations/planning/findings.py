"""The result of one of the checks that precede a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Level = Literal["ok", "warning", "error"]


@dataclass(frozen=True)
class Finding:
    """The result of one check.

    The level is `error` if the run would fail, `warning` if the user should review it, and `ok` for information.
    """

    level: Level
    subject: str
    problem: str
    action: str

    def line(self) -> str:
        """Return the subject, the problem and any action as one line."""
        return f"{self.subject}: {self.problem}{self.action and f' — {self.action}'}"
