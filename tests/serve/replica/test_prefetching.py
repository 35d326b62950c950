"""A replica reads each adapter once, before its video's turn, and keeps it no longer than its person consents."""

import random
import time
from dataclasses import replace

import pytest

from benchmarks.host_work import recording_hashes
from magicid import adapters, storage
from magicid.adapters import _version_files, refusals
from magicid.operations.deletion.sweep import erase_person
from magicid.people.privacy import blocks, consent
from magicid.videos._generation.adapter_loading import AdapterLoader
from serve.replica import eviction, prefetching
from serve.replica.adapter_cache import AdapterCache
from serve.replica.worker import Worker
from serve.schema import Target
from tests.serve.worker_bench import LEASE_S, REQUEST, bench, models, until

__all__ = ["bench", "models"]

DENIALS = {
    "withdrawal": consent.withdraw,
    "block": blocks.block,
    "deletion": erase_person,
}


@pytest.fixture
def reads(monkeypatch):
    """The person of each weights file that is read."""
    people = []

    def read_bytes(location):
        if location.endswith(adapters.WEIGHTS_NAME):
            people.append(location.split("/")[-3])
        return storage.read_bytes(location)

    monkeypatch.setattr(_version_files, "read_bytes", read_bytes)
    return people


@pytest.fixture
def loader(bench, monkeypatch):
    """Give the bench a worker with a GPU's batch size, which pauses in its first step."""
    monkeypatch.setattr(prefetching, "PERIOD_S", 0.01)
    monkeypatch.setattr(eviction, "PERIOD_S", 0.05)
    bench.worker.stop()
    bench.sampler.max_batch = 1
    bench.sampler.unpaused.clear()
    loader = AdapterLoader(bench.backbone.base_sha256, bench.backbone.transformer)
    parts = (bench.sampler, AdapterCache(loader.load, 1 << 30), bench.jobs, bench.clips, bench.metrics)
    bench.worker = Worker("one", *parts, lease_s=LEASE_S, run=bench.run, loader=loader)
    bench.worker.start()
    return loader


def test_the_next_adapter_is_read_and_hashed_once_during_the_current_video(bench, loader, reads):
    sizes = [storage.file_size(f"{target.location}/{adapters.WEIGHTS_NAME}") for target in bench.targets[1:]]
    bench.create_job(1)
    second = bench.create_job(2)
    with recording_hashes() as hashed:
        running = bench.take()
        until(lambda: reads == ["person-0", "person-1"])
        assert bench.job_row(second).status == "queued"
        assert bench.worker.cache.resident() == {bench.targets[1].location}  # It takes no GPU memory yet.
        bench.sampler.unpaused.set()
        assert running.result(30) == bench.take().result(30) == "completed"
    assert reads == ["person-0", "person-1"]
    assert [hashed.count(size) for size in sizes] == [1, 1]
    until(lambda: not loader.prefetched())


@pytest.mark.parametrize("denial", DENIALS)
def test_a_denial_stops_a_prefetched_video_and_clears_its_adapter(bench, loader, reads, denial):
    bench.create_job(1)
    bench.create_job(2)
    running = bench.take()
    until(lambda: len(reads) == 2)
    DENIALS[denial](bench.run, "person-1")
    until(lambda: not loader.prefetched())
    bench.sampler.unpaused.set()
    assert running.result(30) == "completed"
    assert bench.take().result(30) in ("not_consented", "adapter_unusable")
    assert len(reads) == 2


def test_a_prefetched_adapter_is_checked_again_when_its_job_is_claimed(bench, loader, reads):
    loader.prefetch(bench.targets[2].location)
    consent.withdraw(bench.run, "person-1")
    bench.create_job(2)
    assert bench.take().result(30) == "not_consented"
    assert not bench.worker.cache.resident()


def test_a_denied_persons_adapter_is_not_read_and_is_checked_only_once(bench, loader, reads, monkeypatch):
    checked = []
    check = refusals.check
    monkeypatch.setattr(refusals, "check", lambda location: checked.append(location) or check(location))
    consent.withdraw(bench.run, "person-1")
    bench.create_job(1)
    bench.create_job(2)
    bench.take()
    until(lambda: bench.targets[2].location in checked)
    time.sleep(10 * prefetching.PERIOD_S)
    assert (reads, checked.count(bench.targets[2].location)) == (["person-0"], 1)


def test_an_adapter_leaves_memory_when_another_replica_takes_its_job(bench, loader):
    bench.create_job(1)
    bench.create_job(2)
    bench.take()
    until(loader.prefetched)
    assert bench.jobs.leases.claim("another")
    until(lambda: not loader.prefetched())


def test_a_damaged_adapter_fails_only_its_own_job(bench, loader, reads):
    storage.write_bytes(f"{bench.targets[2].location}/{adapters.WEIGHTS_NAME}", b"damaged")
    bench.create_job(1)
    bench.create_job(2)
    running = bench.take()
    until(lambda: len(reads) == 2)
    bench.sampler.unpaused.set()
    assert (running.result(30), bench.take().result(30)) == ("completed", "adapter_unusable")


class Replicas:
    """Four workers that share a queue of 40 people's videos. Each claims with its prediction as `prefetched`."""

    def __init__(self, bench):
        self.leases = bench.jobs.leases
        self.queued = []
        for number in range(40):
            target = Target(f"base:p{number}", f"p{number}", "0" * 12, location=f"adapters/p{number}")
            call = {"request_id": "request", "dedupe_key": "", "dedupe_s": 0}
            self.queued.append(bench.jobs.create("t", target, replace(REQUEST, seed=number), **call)[0].id)
        self.running = {name: self.leases.claim(name) for name in "abcd"}

    def finish(self, name):
        """Let a worker start its next video, and return whether that was the predicted one."""
        predicted = self.leases.upcoming(name)
        finished = self.running[name]
        self.running[name] = self.leases.claim(name, prefetched=[predicted.target.location])
        self.leases.fail(finished.id, finished.fence, "generation_failed")
        return self.running[name].id == predicted.id


def test_several_replicas_predict_different_jobs_and_get_them_in_any_order(bench):
    replicas = Replicas(bench)
    for order in (random.Random(seed).sample("abcd", 4) for seed in range(6)):
        predicted = {name: replicas.leases.upcoming(name).id for name in order}
        assert len(set(predicted.values())) == 4
        assert all(replicas.finish(name) for name in order)
        assert {name: job.id for name, job in replicas.running.items()} == predicted


def test_a_job_does_not_wait_long_for_the_slow_replica_that_predicted_it(bench):
    replicas = Replicas(bench)
    first = replicas.leases.upcoming("a")
    hits = [replicas.finish(name) for name in "bcdb"]
    assert hits == [True, True, True, False]
    assert replicas.running["b"].id == first.id
