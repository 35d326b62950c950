"""Publishes small adapters, and runs the `magicid adapters` commands on them."""

from __future__ import annotations

from pathlib import Path

import torch
from typer.testing import CliRunner

from magicid import adapters
from magicid.cli import app


def command(*arguments):
    result = CliRunner().invoke(app, ["adapters", *map(str, arguments)], env={"COLUMNS": "300"})
    assert result.exit_code == 0, result.output
    return result


def matrices(*modules: str, value: float = 1.0):
    shapes = {"A": (1, 2), "B": (2, 1)}
    return {f"{m}.lora_{half}.weight": torch.full(shape, value) for m in modules for half, shape in shapes.items()}


def publish(run: Path, tensors, rank: int = 1, alpha: float = 2.0, **details) -> adapters.AdapterRef:
    manifest = adapters.AdapterManifest("b" * 64, "", rank, alpha, owner="team-a", consent="form-7", **details)
    return adapters.publish(str(run), "zoe", adapters.to_bytes(tensors, rank, alpha), manifest)
