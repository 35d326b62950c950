"""A fingerprint of everything that decides the results of the studies.

`make test-studies` measures the shipped networks and repeats small studies, which takes minutes. When they pass, this
program records the fingerprint, and CI skips them for as long as it stays the same.
"""

from __future__ import annotations

import sys
from pathlib import Path

from tests.fingerprints import ROOT, digest, with_imports

PASSED = Path(__file__).with_suffix(".sha256")
CHANGED = "The code or models behind the studies changed. Run `make test-studies` and commit tests/studies.sha256."

FOLDERS = ("magicid/world", "magicid/laboratory", "magicid/video_models")
"""Folders that count as a whole, because they hold weights or modules that are imported by name."""
DATA_FILES = (
    "magicid/recipes/face-world.toml",
    "magicid/clips/prompt_sets/face-world.json",
    "cluster/requirements.lock",
)


def sources() -> list[Path]:
    """Return the studies, `FOLDERS`, `DATA_FILES`, and the modules that they import."""
    tests = [path for path in (ROOT / "tests").rglob("test_*.py") if "pytest.mark.studies" in path.read_text()]
    return with_imports([*tests, *DATA_FILES, *FOLDERS])


def passed() -> bool:
    """Return whether the studies passed with the current sources."""
    return PASSED.read_text().strip() == digest(sources())


if __name__ == "__main__":
    if sys.argv[1:] == ["--check"]:
        sys.exit(0 if passed() else CHANGED)
    PASSED.write_text(digest(sources()) + "\n")
