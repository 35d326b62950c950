"""Keeps every Ray head that the tests start from contacting metadata services and Ray's statistics server."""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from pathlib import Path

# `ray start --head` reports even that reporting is off, so the report goes to a closed local port.
ENVIRONMENT = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_USAGE_STATS_REPORT_URL": "http://127.0.0.1:9"}
CLUSTER_CONFIG = "ray_bootstrap_config.yaml"
TOOL_FILES = (".config", ".local", ".gitconfig", ".npm", ".npmrc", ".pip")
"""The entries of the user's home that Python, pip, npm and git still need, for example to find a package mirror."""


def prepare_home(home: Path) -> None:
    """Write the file without which a Ray head with this home asks the clouds' metadata services where it runs."""
    (home / CLUSTER_CONFIG).write_text("max_workers: 0\n")


def configure_process() -> None:
    """Give this process and its descendants `ENVIRONMENT` and a prepared temporary home. Caches stay where they are."""
    os.environ.update(ENVIRONMENT)
    user_home = Path.home()
    if (user_home / CLUSTER_CONFIG).exists():  # For example, pytest's workers inherit the prepared home.
        return
    home = Path(tempfile.mkdtemp(prefix="magicid-home-"))
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    prepare_home(home)
    for name in TOOL_FILES:
        if (user_home / name).exists():
            (home / name).symlink_to(user_home / name)
    os.environ.setdefault("XDG_CACHE_HOME", str(user_home / ".cache"))
    os.environ["HOME"] = str(home)
