"""`python -m tests.gpu` needs only the packages in `gpu.NEEDED`, so that it runs in a user's own environment."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests import gpu

ROOT = Path(__file__).parents[1]


def with_dependencies(names):
    """Return these installed distributions and all that they require, directly or indirectly."""
    visited = set()
    pending = [(canonicalize_name(name), "") for name in names]
    while pending:
        name, extra = pending.pop()
        if (name, extra) in visited:
            continue
        visited.add((name, extra))
        for requirement in map(Requirement, metadata.requires(name) or ()):
            if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                required = canonicalize_name(requirement.name)
                pending += [(required, required_extra) for required_extra in ("", *requirement.extras)]
    return [metadata.distribution(name) for name in {name for name, _ in visited}]


def link_distributions(distributions, folder):
    """Link each distribution's top-level modules and its metadata into `folder`."""
    entries = {
        distribution.locate_file(file.parts[0])
        for distribution in distributions
        for file in distribution.files
        if file.parts[0] not in ("..", "__pycache__")
    }
    for entry in entries:
        (folder / entry.name).symlink_to(entry)


@pytest.mark.slow
def test_the_gpu_tests_are_collected_with_only_the_needed_packages(tmp_path):
    link_distributions(with_dependencies(gpu.NEEDED.split()), tmp_path)
    assert not {"ray", "deepspeed", "s3fs", "av", "hypothesis"} & {entry.name for entry in tmp_path.iterdir()}

    # With -S, Python ignores site-packages.
    command = [sys.executable, "-S", "-m", "pytest", "--collect-only", *gpu.arguments()]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)

    assert done.returncode == 0, done.stdout + done.stderr
    for tested in ("plain_pipeline", "attention_backends", "mixed_batch", "updates_the_adapter"):
        assert tested in done.stdout
