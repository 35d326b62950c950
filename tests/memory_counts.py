"""A fingerprint of everything that decides whether the memory estimates match the simulated GPU's counts.

`make test-gpu-memory` runs this program, which simulates every GPU recipe at its published size. That takes minutes.
When the tests pass, it records the fingerprint, and CI skips them for as long as the fingerprint stays the same.
"""

from __future__ import annotations

import sys
from pathlib import Path

from tests.fingerprints import TWO_WORKERS, LongTests, with_imports

ROOTS = (
    "tests/simulated_gpu/test_memory_estimates.py", "tests/simulated_gpu/conftest.py", "tests/simulated_gpu/device.cpp",
    "magicid/video_models", "magicid/recipes", "cluster/requirements.lock",
)  # fmt: skip


def sources() -> list[Path]:
    """Return `ROOTS` and the modules that they import."""
    return with_imports(ROOTS)


COMMAND = ("-m", "pytest", "tests/simulated_gpu/test_memory_estimates.py", *TWO_WORKERS)
TESTS = LongTests("test-gpu-memory", COMMAND, sources, Path(__file__).with_suffix(".sha256"))

if __name__ == "__main__":
    sys.exit(TESTS.main(sys.argv[1:]))
