"""Runs `magicid identities frames`."""

from __future__ import annotations

from typer.testing import CliRunner

from magicid.cli import app


def run(*arguments):
    return CliRunner().invoke(app, ["identities", *map(str, arguments)], env={"COLUMNS": "400"})
