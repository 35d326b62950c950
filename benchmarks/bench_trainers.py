"""Compares reusing one trainer for several people with starting a new trainer for each person.

    python benchmarks/bench_trainers.py [--steps 20] [--people 8] [--cold 2]

Both cases run the same SFT steps on the same photo clips with one worker. A new trainer has to start its processes,
import libraries and load the base model every time. The script prints the seconds per person, including startup. Reuse
should take at most a fifth of the time.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time

import ray

from magicid import recipe
from magicid.backbones import base_sha256
from magicid.clips.wanted import static_clips
from magicid.people import manifests
from magicid.runs.directory import Run
from ray_jobs.clips import passes
from ray_jobs.cluster import connect
from ray_jobs.method import examples
from ray_jobs.people import checks
from ray_jobs.training import trainers
from ray_jobs.training.turns import Ended, Training


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=20, help="SFT steps per person")
    parser.add_argument("--people", type=int, default=8, help="number of people who share one trainer")
    parser.add_argument("--cold", type=int, default=2, help="number of people who each get a new trainer")
    options = parser.parse_args()
    settings = recipe.load(
        "face-world", {"stills.times": 0, "sft.steps": options.steps, "resources.slots": 1, "evaluation.clips": 0}
    )
    connect(settings)
    with tempfile.TemporaryDirectory() as folder:
        run, base = Run(folder), base_sha256(settings)
        run.open(settings, base)
        rows, _ = manifests.read_manifest("examples/demo.jsonl")
        assert dict(checks.check(settings, run, "bench", rows[:1])) == {rows[0].id: None}
        wanted = static_clips(settings, base, run.identity(rows[0].id))
        clips = examples(list(passes.make(settings, run, "bench", wanted, lambda finished: None).values()))

        def train(*names: str) -> float:
            started, trainings = (
                time.perf_counter(),
                [Training(name, "sft", options.steps, {}, clips) for name in names],
            )
            ended: dict[str, Ended] = {}
            trainers.train(settings, run, trainings, lambda turn: None, ended.__setitem__)
            assert not any(outcome.error for outcome in ended.values()), ended
            return (time.perf_counter() - started) / len(names)

        cold = statistics.mean(train(f"cold{number}") for number in range(options.cold))
        warm = train(*(f"warm{number}" for number in range(options.people)))
    ray.shutdown()
    print(f"{options.steps} SFT steps per person, {settings.sft.batch_size} clips per step, one worker")
    print(f"separate trainers   {cold:6.1f} s per person")
    print(f"one shared trainer  {warm:6.1f} s per person, ratio {warm / cold:.2f} (goal <= 0.2)")


if __name__ == "__main__":
    main()
