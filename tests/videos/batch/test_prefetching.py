"""A batch's actor reads the next person's adapter during the current video, as on a GPU."""

from contextlib import nullcontext

import pytest

from magicid import adapters
from magicid.people.privacy import consent
from magicid.runs.attempts import Attempts
from magicid.runs.directory import Run
from magicid.videos._batch.worker import Task, Worker
from magicid.videos._delivery.destination import Destination
from magicid.videos._generation.checker import RequestChecker
from magicid.videos._generation.maker import VideoMaker
from magicid.videos._generation.safeguards import Safeguards
from ray_jobs.clips.overlap import Overlap
from tests.serve.worker_bench import until


@pytest.mark.parametrize("withdraws", [False, True])
def test_the_next_adapter_is_read_once_during_the_current_video(campaign, monkeypatch, withdraws):
    run = campaign.run
    recipe = Run(run).recipe()
    checker = RequestChecker(run, recipe)
    videos = [
        checker.check([name], "a person nods", {"num_inference_steps": 2}) for name in ("ada", "ada", "bruno", "bruno")
    ]
    maker = VideoMaker(run, recipe, "cpu", Safeguards())
    read_verified = adapters.read_verified
    sample = maker._sampler.sample
    reads = []
    sampled = []

    def read(location, *arguments):
        adapter = read_verified(location, *arguments)
        reads.append(adapter.manifest["identity_id"])
        return adapter

    def sample_slowly(*arguments):
        sampled.append(arguments)
        if len(sampled) == 2:
            until(lambda: "bruno" in reads)
            if withdraws:
                consent.withdraw(run, "bruno")
        return sample(*arguments)

    monkeypatch.setattr(adapters, "read_verified", read)
    monkeypatch.setattr(maker._sampler, "sample", sample_slowly)
    destination = Destination(str(campaign.out))
    worker = Worker(run, destination, Attempts(destination.state, "job", 3), maker, nullcontext)
    tasks = [Task(number, f"{number:064x}", f"{number}.mp4", video) for number, video in enumerate(videos)]
    outcomes = Overlap(worker.deliver, lambda task: task.key, lambda _: False).map(tasks)
    assert [outcome.status for outcome in outcomes] == ["completed"] * 2 + ["denied" if withdraws else "completed"] * 2
    assert (reads, len(sampled)) == (["ada", "bruno"], 2 if withdraws else 4)
    assert not maker._loader.prefetched()
