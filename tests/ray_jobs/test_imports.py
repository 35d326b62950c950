"""Each process of a job imports only the libraries that it uses, because each of them delays a stage by seconds."""

from __future__ import annotations

import os
import subprocess
import sys
from textwrap import dedent

import pytest

from tests.ray_jobs.job import ROOT

pytestmark = pytest.mark.slow

MODEL_LIBRARIES = {"torch", "diffusers", "transformers", "deepspeed", "peft"}
# The code of each process, and the modules that it must not import.
PROCESSES = {
    "driver": ("import ray_jobs.customize, ray_jobs.generate", {*MODEL_LIBRARIES, "ray.train", "insightface"}),
    "short tasks and training queue": (
        "import ray_jobs.steps.short_tasks, ray_jobs.training.turns",
        {*MODEL_LIBRARIES, "ray.data", "pandas", "insightface"},
    ),
    "photo checker and face scorer": (
        """
        from magicid import recipe
        from magicid.runs.directory import Run
        from ray_jobs.clips import stages
        from ray_jobs.people import checks
        stages.own_device = checks.own_device = lambda: "cpu"  # as in a Ray worker without a GPU
        arguments = {"recipe": recipe.load("demo", {"resources.threads": 0}), "run": Run("unused"), "job": "job"}
        checks.PhotoChecker(**arguments)
        assert stages.StageGroup(of=[stages.ScoreIdentity], **arguments)._stages
        """,
        MODEL_LIBRARIES,
    ),
}


def run_python(script: str) -> None:
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}  # Ray sets it in every worker
    done = subprocess.run([sys.executable, "-c", script], cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("process", PROCESSES)
def test_a_process_imports_no_library_that_it_does_not_use(process: str) -> None:
    code, unused = PROCESSES[process]
    run_python(f"import sys\n{dedent(code)}\nassert not (found := {unused} & {{*sys.modules}}), found")


def test_preloading_runs_no_collection_and_turns_the_collector_on_again() -> None:
    script = """
        import gc, sys
        from ray_jobs.runtime.imports import preload
        gc.collect()
        collections = []
        gc.callbacks.append(lambda *_: collections.append(1))
        preload("asyncio")
        assert "asyncio" in sys.modules and not collections and gc.isenabled() and gc.get_freeze_count()
    """
    run_python(dedent(script))
