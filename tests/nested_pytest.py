"""Runs pytest on a temporary test file."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parent.parent


def run_pytest(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tests.timing", "-p", "xdist", *arguments]
    command.append(f"--basetemp={folder}/temporary")  # Otherwise pytest spends time on removing earlier runs' files.
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
