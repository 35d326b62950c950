"""Typer commands that also accept `-h`, and whose help shows no type after a flag.

Typer's own `<bool>` suggests that the flag takes a value.
"""

from __future__ import annotations

from typing import Any

import typer.core


class Command(typer.core.TyperCommand):
    """A program's only command."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Prepare the help, which parsing may print."""
        _prepare_help(self, ctx)
        return super().parse_args(ctx, args)


class Group(typer.core.TyperGroup):
    """A program's top-level group, which also covers all commands below it."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Prepare the help, which parsing may print."""
        _prepare_help(self, ctx)
        return super().parse_args(ctx, args)


def _prepare_help(command: Any, ctx: Any) -> None:
    ctx.help_option_names = ["--help", "-h"]  # The contexts of subcommands inherit the names.
    _hide_flag_types(command, ctx)


def _hide_flag_types(command: Any, ctx: Any) -> None:
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_types(subcommand, ctx)
