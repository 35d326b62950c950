"""Measure what the node check adds to the start of a job's processes on a warm node. The goal is at most 5%.

    python -m benchmarks.bench_node_check [--recipe demo] [--repeats 3]

Each new process imports its modules, runs the check and loads its models, as a Ray worker does. The check's CPU time,
including its own imports, is divided by that of the rest. Connecting to Ray is left out, and the check pays for the
video model's hash, which loading needs anyway. The run is on a local disk, and the
requests to it are counted, because each would take a round trip to an object store.
"""

from __future__ import annotations

import argparse
import importlib
import json
import pickle
import statistics
import subprocess
import sys
import tempfile
import time
from types import SimpleNamespace
from unittest.mock import patch

from ray import cloudpickle

from magicid import recipe, storage
from magicid.runs.directory import Run

NODE_ID = "warm"
MODULES = {
    "short task": "ray_jobs.steps.short_tasks",
    "photo checker": "ray_jobs.people.checks",
    "clip generator and scorers": "ray_jobs.clips.stages",
    "trainer": "ray_jobs.training.worker",
}


def start_process(kind: str, location: str) -> tuple[float, float, int]:
    """Run the check from standard input, and start. Return the CPU seconds of both, and the check's requests."""
    importlib.import_module(MODULES["short task"])  # This imports the library's base, but not the check.
    with (
        patch("ray.get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: NODE_ID)),
        patch.object(storage.files, "open_fs", wraps=storage.open_fs) as opened,
    ):
        began = time.process_time()
        pickle.load(sys.stdin.buffer)()
        check_s = time.process_time() - began
    module = importlib.import_module(MODULES[kind])
    run = Run(location)
    if kind == "photo checker":
        with patch.object(module, "own_device", lambda: "cpu"):  # Outside Ray, it would import torch.
            module.PhotoChecker(run.recipe(), run, "job")
    elif kind == "clip generator and scorers":
        module.StageGroup(of=module.STAGES, recipe=run.recipe(), run=run, job="job")
    elif kind == "trainer":
        module.TrainingWorker(run.recipe(), run, module.CPU)
    requests = sum(str(call.args[0]).startswith(location) for call in opened.call_args_list)
    return check_s, time.process_time() - check_s, requests


def measure(recipe_name: str, location: str, repeats: int) -> None:
    """Warm this node, and print the medians for each kind of process."""
    from magicid.operations._node_check import Requirements, SharedFolder
    from ray_jobs.runtime import job_models
    from ray_jobs.runtime.node_check import NodeCheck

    settings = recipe.load(recipe_name)
    models = job_models.of_run(settings)
    Run(location).open(settings, models[0].sha256)
    requirements = Requirements(settings, models, (SharedFolder.mark("--out", location),))
    requirements.check("this", NODE_ID, storage.exists)
    model_keys = [(), job_models.PHOTO_MODELS, [model.key for model in models], job_models.TRAINING_MODELS]
    print("| Process | Start, CPU s | Check, CPU ms | Added | Requests to the run |\n|---|---:|---:|---:|---:|")
    for kind, keys in zip(MODULES, model_keys):
        check = cloudpickle.dumps(NodeCheck(requirements, "reader").for_models(keys).before(bool))
        command = [sys.executable, "-m", "benchmarks.bench_node_check", "--process", kind, location]
        rows = [json.loads(subprocess.check_output(command, input=check).splitlines()[-1]) for _ in range(repeats)]
        check_s, start_s, requests = map(statistics.median, zip(*rows))
        print(f"| {kind} | {start_s:.1f} | {1000 * check_s:.0f} | {check_s / start_s:.1%} | {requests:g} |", flush=True)


def main() -> None:
    """Run the benchmark, or one of its processes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--recipe", default="demo")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--process", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.process:
        print(json.dumps(start_process(*options.process)))
    else:
        with tempfile.TemporaryDirectory() as location:
            measure(options.recipe, location, options.repeats)


if __name__ == "__main__":
    main()
