"""A replica whose GPU the test can make fail."""

from dataclasses import replace
from datetime import date
from types import SimpleNamespace

import numpy as np
import torch

from magicid import adapters
from magicid.adapters import AdapterManifest
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.videos._generation.sampler import Sample
from serve.records import usage
from serve.replica.worker import Worker
from serve.schema import Target
from tests.serve.job_records import REQUEST, Clock, migrated_database, open_store
from tests.serve.worker_bench import FakeClipWriter, FakeMetrics


class Sampler:
    """Each call takes one second of `clock`. The `on_*` hooks let a test inject faults."""

    max_batch = 4
    swaps = 0

    def __init__(self):
        self.clock = 0.0
        self.rows = {}
        self.admitted = []
        self.on_admit = self.on_step = self.on_decode = lambda *_: None

    def admit(self, key, request, *_, **__):
        self.clock += 1
        self.on_admit(request)
        self.admitted.append(request.seed)
        self.rows[key] = iter(range(request.steps - 1, -1, -1))  # steps left

    def step(self):
        self.clock += 1
        error = self.on_step()
        done = [key for key, steps_left in list(self.rows.items()) if not next(steps_left)]
        for key in done:
            self.drop(key)
        return [Sample(key, None if error else torch.zeros(1), error) for key in done]

    def decode_all(self, finished):
        self.clock += 1
        self.on_decode([request.seed for _, request in finished])
        return [np.zeros((1, 2, 2, 3), np.uint8) for _ in finished]

    def progress(self):
        return dict.fromkeys(list(self.rows), 0)

    def drop(self, key):
        self.rows.pop(key, None)


class Replica:
    """A database, a run with ada's adapter, and a worker that `start` creates."""

    def __init__(self, folder):
        self.run = str(folder)
        self.clock = Clock()
        self.database = migrated_database(f"sqlite:///{folder}/records.sqlite")
        self.jobs = open_store(self.database, self.clock)
        self.sampler = Sampler()
        self.clips = FakeClipWriter()
        tensors = {f"transformer.proj.lora_{side}.weight": torch.ones(1, 2) for side in "AB"}
        manifest = AdapterManifest("b" * 64, "", 1, 1.0, consent="form 1")
        version = adapters.publish(self.run, "ada", adapters.to_bytes(tensors, 1, 1.0), manifest).version
        self.ada = Target("base:ada", "ada", version)

    def queue(self, **changes):
        request = replace(REQUEST, **{"steps": 2, "seed": 0, **changes})
        return self.jobs.create("t", self.ada, request, request_id="r", dedupe_key="k", dedupe_s=0)[0]

    def start(self, take=1, **models):
        """Claim jobs before the threads start, so that they share a batch, and return their future outcomes."""
        cache = SimpleNamespace(
            resident=set,
            acquire_all=lambda _: [LoraWeights({}, 1.0)],
            release=lambda _: None,
            stats=SimpleNamespace(bytes=1),
        )
        parts = self.sampler, cache, self.jobs, self.clips, FakeMetrics()
        self.worker = Worker("one", *parts, lease_s=0.2, run=self.run, **models)
        endings = [self.worker.claim_next_job() for _ in range(take)]
        self.worker.start()
        return endings

    def outcomes(self, take=1, **models):
        return [ending.result(30) for ending in self.start(take, **models)]

    def lapse_leases(self):
        self.worker._claims.renew_leases()  # This waits for a running renewal, which would read the advanced clock.
        self.clock.now += 60
        return [job.status for job in self.jobs.leases.reclaim()]

    def gpu_seconds(self):
        return sum(total.gpu_seconds for total in usage.read(self.database, date.min, date.max, "t"))
