"""Runs shell commands as they appear in the README."""

from __future__ import annotations

import subprocess
from pathlib import Path


def sh(line: str, folder: Path, environment: dict[str, str] | None = None) -> str:
    """Run a bash command in `folder`, assert that it succeeds, and return its standard output."""
    done = subprocess.run(
        ["bash", "-c", line], cwd=folder, env=environment, capture_output=True, text=True, timeout=1400
    )
    assert done.returncode == 0, f"{line}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout
