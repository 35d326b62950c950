"""The commands work when magicid is installed from a wheel."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import magicid
from tests.head.shell import sh

pytestmark = [pytest.mark.process_timing, pytest.mark.slow, pytest.mark.xdist_group("ray")]


def test_the_commands_run_from_the_installed_wheel(installed: Path, tmp_path: Path) -> None:
    path = f"{installed / 'bin'}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PYTHONPATH": str(installed), "PATH": path}
    assert sh("magicid --version", tmp_path, environment) == f"magicid {magicid.__version__}\n"
    assert all((installed / name / "py.typed").is_file() for name in ("magicid", "ray_jobs", "serve"))
    (tmp_path / "serve").mkdir()  # a user's folder of this name must not shadow the package
    output = sh(
        "magicid admin tenants data=records; python -c 'import serve; print(serve.__file__)'", tmp_path, environment
    )
    assert str(installed) in output
