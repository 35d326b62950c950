"""A fingerprint of the code that the tests on several Ray nodes or ranks exercise.

`make test-distributed` runs this program. Its tests start and kill many processes, which takes minutes.
When they pass, it records the fingerprint, and CI skips them for as long as the fingerprint stays the same.
"""

from __future__ import annotations

import sys
from pathlib import Path

from tests.fingerprints import ROOT, TWO_WORKERS, LongTests, marked_files, with_imports

EXTRA_SOURCES = (
    "ray_jobs", "serve/local.py", "serve/replica", "magicid/video_models", "magicid/recipes", "magicid/world",
    "magicid/clips/prompt_sets", "serve/migrations", "examples/identities", "cluster/requirements.lock",
    "tests/ray_jobs/growing.py", "tests/ray_jobs/borrowing.py",
    "cluster/requirements-dev.lock", "pyproject.toml", "Makefile", "tests/timing.py", "tests/strict_skips.py",
    "tests/scheduling.py", "examples/exposure.py", "serve/config.yaml", "cluster/kuberay/service.yaml", "tests/photos",
)  # fmt: skip
"""Programs, plugins, settings and data that the tests use without importing them.

The commands and report templates of the undisturbed reference run are left out, because `make test-jobs` repeats it.
"""


def sources() -> list[Path]:
    """Return the tests, their fixtures, all start-up hooks, `EXTRA_SOURCES`, and every module that these import."""
    tests = marked_files("distributed")
    conftests = (ROOT / "tests").rglob("conftest.py")
    fixtures = [path for path in conftests if any(path.parent in test.parents for test in tests)]
    hooks = (ROOT / "tests").rglob("sitecustomize.py")
    # Recovery depends on storage and the run directory, so no module is ignored.
    return with_imports([*tests, *fixtures, *hooks, *EXTRA_SOURCES], ignored=())


COMMAND = ("-m", "pytest", "-m", "distributed", *TWO_WORKERS, "--no-loadscope-reorder")
TESTS = LongTests("test-distributed", COMMAND, sources, Path(__file__).with_suffix(".sha256"))

if __name__ == "__main__":
    sys.exit(TESTS.main(sys.argv[1:]))
