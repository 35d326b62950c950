"""A fingerprint of everything that decides the results of the studies.

`make test-studies` runs this program, which measures the shipped networks and repeats small studies. That takes
minutes. When they pass, it records the fingerprint, and CI skips them for as long as the fingerprint stays the same.
"""

from __future__ import annotations

import sys
from pathlib import Path

from tests.fingerprints import TWO_WORKERS, LongTests, marked_files, with_imports

FOLDERS = ("magicid/world", "magicid/laboratory", "magicid/video_models")
"""Folders that count as a whole, because they hold weights or modules that are imported by name."""
DATA_FILES = (
    "magicid/recipes/_measured.toml",
    "magicid/recipes/_motion.toml",
    "magicid/recipes/demo.toml",
    "magicid/recipes/face-world.toml",
    "magicid/clips/prompt_sets/face-world.json",
    "cluster/requirements.lock",
)


def sources() -> list[Path]:
    """Return the studies, `FOLDERS`, `DATA_FILES`, and the modules that they import."""
    return with_imports([*marked_files("studies"), *DATA_FILES, *FOLDERS])


COMMAND = ("-m", "pytest", "-m", "studies", *TWO_WORKERS)
TESTS = LongTests("test-studies", COMMAND, sources, Path(__file__).with_suffix(".sha256"))

if __name__ == "__main__":
    sys.exit(TESTS.main(sys.argv[1:]))
