"""Typer command groups: one sorts its commands into help panels, and the other runs `list` by default."""

from __future__ import annotations

from typing import Any

import typer.core

from magicid.utils import _help

PANELS = {
    "Prepare": ("examples", "recipes", "models", "identities", "check", "plan", "rehearse"),
    "Train": (
        "run",
        "pilot",
        "submit",
        "status",
        "retry",
        "retrain",
        "cancel",
        "report",
        "verdicts",
        "review",
        "prune",
    ),
    "Use adapters": ("generate", "batch", "serve", "admin", "backup", "restore", "migrate", "adapters", "provenance"),
    "Evaluate": ("compare", "evaluate", "results", "study"),
}
"""The titles of the panels in `magicid --help`, each with its commands in the order of display."""


class CommandsInPanels(_help.Group):
    """The top-level command group, which sorts the commands in `magicid --help` into titled panels.

    `PANELS` assigns the commands to panels. Any other command appears last, in Typer's default panel.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        ordered: dict[str, Any] = {}
        for title, names in PANELS.items():
            for name in names:
                ordered[name] = self.commands[name]
                ordered[name].rich_help_panel = title
        self.commands = {**ordered, **self.commands}


class ListByDefault(typer.core.TyperGroup):
    """A group whose default command is `list`: `magicid identities FILE` runs `magicid identities list FILE`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert `list` if the arguments do not start with a command."""
        has_command = bool(args) and (args[0] in self.commands or args[0] in ctx.help_option_names)
        if not has_command and (args or not self.no_args_is_help):
            args = ["list", *args]
        return super().parse_args(ctx, args)
