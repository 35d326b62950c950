"""The settings and the progress lines that `magicid backup`, `restore` and `migrate` have in common."""

from __future__ import annotations

from typing import TYPE_CHECKING

import typer

from magicid.errors import MagicIDError
from magicid.utils.terminal import escape_controls

if TYPE_CHECKING:
    from serve.settings import ServeSettings


def parse_settings(values: list[str]) -> ServeSettings:
    """Parse the server's settings. The errors quote no value, because it may contain a password."""
    from serve.settings import load

    pairs = [value.partition("=") for value in values]
    if not all(equals and key.isidentifier() for key, equals, _ in pairs):
        raise MagicIDError("a setting is not of the form key=value", "write adapters=RUN or database=URL, for example")
    return load({key: value for key, _, value in pairs})


def report_progress(line: str) -> None:
    typer.echo(escape_controls(line), err=True)
