"""The command line's functions of version 0.1.0. They are here because `magicid.compat` is a lower layer."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import typer

from magicid.cli import evaluation, study
from magicid.utils.terminal import OVERRIDES


def now() -> str:
    """Return the current UTC time in ISO 8601."""
    return datetime.now(UTC).isoformat(timespec="seconds")


def register_evaluation(app: typer.Typer, told_plainly: Callable[[Any], Any]) -> None:
    """Add the commands `evaluate` and `results` to `app`, with the decorator `told_plainly` as their error handler."""
    app.command(context_settings=OVERRIDES)(told_plainly(evaluation.evaluate))
    app.command("results")(told_plainly(evaluation.show_results))


def register_study(app: typer.Typer, told_plainly: Callable[[Any], Any]) -> None:
    """Add the command group `study` to `app`, with the decorator `told_plainly` as its error handler."""
    group = typer.Typer(no_args_is_help=True, help="Build and score a user study that compares methods.")
    group.command("build")(told_plainly(study.build))
    group.command("score")(told_plainly(study.score))
    app.add_typer(group, name="study")
