"""Borrows the idle GPUs of two nodes of two GPUs each, and then overfills them. See test_growing_cluster.py."""

from __future__ import annotations

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import ray
from ray.util.placement_group import placement_group

from magicid import recipe
from magicid.runs.directory import Run
from magicid.schema import TRAINED_CLIP, Clip
from ray_jobs.clips import passes, stages
from ray_jobs.scheduling import idle_gpus
from ray_jobs.training.token_groups import TokenParallelTrainers
from ray_jobs.training.turns import Training
from tests.ray_jobs.clips import probes

SETTLED_S = 4.0  # several rounds of Ray Data's requests and of the autoscaler


def main(folder, asked):
    """Print the number of nodes that each step has added, and the GPUs that its pass has borrowed."""
    ray.init(log_to_driver=False, logging_level="ERROR")
    stages.STAGES = (probes.Generate, probes.Motion, probes.Semantics)
    settings = recipe.load("wan-480p")
    added = {}
    borrowed = {}
    lender = idle_gpus.IdleGpus(settings, Run(folder), mock.MagicMock(), lambda _: True)

    def record(step):
        added[step] = int(Path(asked).read_text().split()[-1]) - 2 - sum(added.values())

    def generate(step, people):
        """Generate four clips for each person, and keep the generators busy until the autoscaler has seen them."""
        clips = [Clip(f"{number}", TRAINED_CLIP, f"p{number // 4}", "sft", "", "", 0) for number in range(4 * people)]
        run = Run(f"{folder}/{len(added)}")
        (hold := Path(run.path("Generate-waits"))).parent.mkdir(parents=True)
        hold.touch()
        idle = borrowed[step] = lender.for_clips(people, len(clips))
        running = ThreadPoolExecutor().submit(
            passes.generate_and_score, settings, run, "job", clips, len, idle_gpus=idle
        )
        while len({(load["host"], load["pid"]) for load in probes.loads(run)}) < max(1, idle) and not running.done():
            time.sleep(0.2)
        time.sleep(SETTLED_S)
        hold.unlink()
        assert len(running.result()) == len(clips)
        record(step)

    while ray.cluster_resources().get("GPU", 0) < 4:
        time.sleep(0.2)
    generate("idle nodes", people=1)

    # Scorers now use part of a GPU on each node. Ray reports 3.2 free GPUs, but each node has only one idle GPU.
    ray.get(placement_group([{"GPU": 0.4}] * 2, strategy="STRICT_SPREAD").ready())
    record("right after the pass")
    lender.train("hpo", [Training("p0", "hpo", 1)], print, print)
    record("no room for a group")
    assert not TokenParallelTrainers(settings, Run(folder), 1, 2).are_usable(), added
    record("a group has lost its room")
    generate("partly used nodes", people=1)
    generate("waiting people", people=3)
    print(json.dumps([added, borrowed]))


if __name__ == "__main__":
    main(*sys.argv[1:])
