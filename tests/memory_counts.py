"""A fingerprint of everything that decides whether the memory estimates match the simulated GPU's counts.

`make test-gpu-memory` runs every GPU recipe at its published size, which takes minutes. When it passes, this program
records the fingerprint, and CI skips it for as long as the fingerprint stays the same.
"""

from __future__ import annotations

import sys
from pathlib import Path

from tests.fingerprints import digest, with_imports

PASSED = Path(__file__).with_suffix(".sha256")
CHANGED = "The code behind the memory counts changed. Run `make test-gpu-memory` and commit tests/memory_counts.sha256."
ROOTS = (
    "tests/simulated_gpu/test_memory_estimates.py", "tests/simulated_gpu/conftest.py", "tests/simulated_gpu/device.cpp",
    "magicid/video_models", "magicid/recipes", "cluster/requirements.lock",
)  # fmt: skip


def sources() -> list[Path]:
    """Return `ROOTS` and the modules that they import."""
    return with_imports(ROOTS)


if __name__ == "__main__":
    current = digest(sources())
    if sys.argv[1:] == ["--check"]:
        sys.exit(0 if PASSED.read_text().strip() == current else CHANGED)
    PASSED.write_text(current + "\n")
