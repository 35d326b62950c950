"""Time and memory limits, each tested in a subprocess."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from magicid import recipe
from magicid.errors import RecipeError
from ray_jobs.runtime import cluster, process_limits

pytestmark = pytest.mark.process_timing


def run(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120)


def test_a_native_call_that_holds_the_gil_is_killed_with_a_traceback() -> None:
    done = run(
        "import ctypes, magicid\n"
        "from ray_jobs.runtime.process_limits import time_limit\n"
        "with time_limit(0.5):\n"
        "    ctypes.PyDLL(None).sleep(60)  # PyDLL: the interpreter's lock is held, no thread could do anything\n"
        "print('came back')\n"
    )
    assert done.returncode == 1
    assert "came back" not in done.stdout
    assert "Timeout (0:00:00.5" in done.stderr
    assert 'File "<string>", line 4' in done.stderr


def test_work_that_finishes_in_time_is_not_killed() -> None:
    done = run(
        "import time\n"
        "from ray_jobs.runtime.process_limits import time_limit\n"
        "with time_limit(0.3):\n"
        "    pass\n"
        "with time_limit(0):\n"
        "    time.sleep(0.6)\n"
        "print('came back')\n"
    )
    assert (done.returncode, done.stdout) == (0, "came back\n")


def test_the_end_of_one_time_limit_leaves_another_in_force() -> None:
    done = run(
        "import time\n"
        "from ray_jobs.runtime.process_limits import time_limit\n"
        "with time_limit(0.3):\n"
        "    with time_limit(100):\n"
        "        pass\n"
        "    time.sleep(60)\n"
    )
    assert (done.returncode, done.stderr[:7]) == (1, "Timeout")


def test_a_thread_lifts_only_its_own_time_limit() -> None:
    def lift() -> None:
        with process_limits.time_limit(500):
            process_limits.lift_time_limits()
            remaining.extend(seconds for _, seconds in process_limits._limits.values())

    remaining: list[float] = []
    with process_limits.time_limit(600), ThreadPoolExecutor() as threads:
        threads.submit(lift).result()
    assert remaining == [600]


def test_exceeding_the_memory_limit_raises_and_the_process_survives() -> None:
    done = run(
        "import numpy as np\n"
        "from ray_jobs.runtime.process_limits import limit_memory\n"
        "limit_memory(0.5)\n"
        "fits = np.ones(2**25)  # 256 MiB\n"
        "try:\n"
        "    rows = [np.ones(2**24) for _ in range(100)]\n"
        "except MemoryError as error:\n"
        "    print(type(error).__name__, int(fits.sum()) == 2**25)\n"
    )
    assert "True" in done.stdout, done.stderr


def test_a_memory_limit_that_cannot_be_enforced_is_rejected_before_ray_starts(monkeypatch) -> None:
    limited = recipe.load("demo", {"fleet.memory_limit_gib": 4})
    monkeypatch.setattr(sys, "platform", "darwin")
    process_limits.limit_memory(0)
    with pytest.raises(RecipeError, match=r"only Linux can enforce fleet\.memory_limit_gib"):
        cluster.connect(limited)
