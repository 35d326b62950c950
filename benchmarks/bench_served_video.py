"""Measures the host's work for fast `wan-480p` videos of uncached people, and how long the GPU would wait for it.

    python -m benchmarks.bench_served_video [--against FOLDER] [--videos 3] [--gpus 1] [--storage disk minio]

The adapters have random weights of the published shapes. The replica, the dispatcher and the batch's worker are the
product's, with YuNet and SFace, MP4 encoding and signing. Only the sampler is replaced: it copies each adapter into its
buffers on the CPU, sleeps for the plan's H100 durations, and returns a 480p pan over a portrait.

The GPU's wait is the time from the first video's denoising to the last one's decoding, less the plan's durations,
divided by the number of switches. It is elapsed time, so it needs two idle cores. Ray's calls are not included.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.host_work import Cost, argument_parser, compare, measuring, published_transformer, random_lora
from magicid import adapters, recipe, storage
from magicid.adapters import AdapterManifest, AdapterRef, export, provenance
from magicid.clips.mp4 import inflate_photo, pan_photo
from magicid.models.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.operations.planning import cards
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.plan import SHARE
from magicid.operations.planning.sizes import published_sizes
from magicid.operations.planning.video_time import VideoTime, video_time
from magicid.recipe import Recipe
from magicid.runs.attempts import Attempts
from magicid.videos._batch.worker import Task, Worker
from magicid.videos._delivery.destination import Destination
from magicid.videos._generation import maker
from magicid.videos._generation.adapter_loading import load_adapter
from magicid.videos._generation.likeness import Judge
from magicid.videos._generation.request import PinnedAdapter, PinnedVideo, VideoRequest
from magicid.videos._generation.safeguards import Safeguards, new_claim, signed_mp4
from magicid.videos._generation.sampler import Sample
from ray_jobs.clips.overlap import Overlap
from serve.dispatcher import POLL_S, Dispatcher
from serve.parts import open_database, open_jobs, open_signer
from serve.replica import deployment
from serve.schema import Target
from serve.settings import ServeSettings
from tests.real_faces import identity_folder, photo
from tests.serve.endpoint import store_identity
from tests.serve.worker_bench import FakeMetrics

BASE_SHA256 = "b" * 64


class SleepingSampler:
    """Stands in for a `BatchSampler` with room for one video."""

    max_batch = 1
    swaps = 0

    def __init__(self, transformer: torch.nn.Module, planned: VideoTime, frames: np.ndarray) -> None:
        self._lora = MixedLora(transformer, ".*")
        self._planned = planned
        self._frames = frames
        self._rows: dict[str, tuple[LoraWeights, ...]] = {}
        self._starts: list[float] = []
        self._end = 0.0

    def admit(self, key: str, request: VideoRequest, *loras: LoraWeights, **_: Any) -> None:
        self._rows[key] = loras

    def step(self) -> list[Sample]:
        key, loras = next(iter(self._rows.items()))
        latents = self.sample(None, loras)
        self.drop(key)
        return [Sample(key, latents)]

    def sample(self, request: object, loras: tuple[LoraWeights, ...], *_: Any) -> torch.Tensor:
        self._lora.set_rows([loras])
        self._starts.append(time.perf_counter())
        time.sleep(self._planned.text + self._planned.transformer)
        return torch.zeros(1)

    def decode_all(self, finished: list[object]) -> list[np.ndarray]:
        time.sleep(self._planned.decoding)
        self._end = time.perf_counter()
        return [self._frames for _ in finished]

    def progress(self) -> dict[str, int]:
        return dict.fromkeys(self._rows, 0)

    def drop(self, key: str) -> None:
        self._rows.pop(key, None)

    def clear_adapters(self) -> None:
        self._lora.clear()

    def waits(self) -> dict[str, float]:
        """Return the GPU's mean wait between two videos."""
        planned = self._planned
        busy_s = len(self._starts) * (planned.text + planned.transformer + planned.decoding)
        wait_s = (self._end - self._starts[0] - busy_s) / (len(self._starts) - 1)
        return {"GPU wait in s": wait_s, "in % of a fast video": 100 * wait_s / planned.total}


@contextmanager
def sleeping_model(settings: Recipe, planned: VideoTime, frames: np.ndarray) -> Iterator[SleepingSampler]:
    """Give the replicas and the makers of the block a `SleepingSampler`."""
    backbone = SimpleNamespace(recipe=settings, base_sha256=BASE_SHA256, transformer=published_transformer(settings))
    sampler = SleepingSampler(backbone.transformer, planned, frames)
    with (
        patch("magicid.models.backbones.load_backbone", return_value=backbone),
        patch("magicid.videos._generation.sampler.BatchSampler", return_value=sampler),
        patch.multiple(maker, load_backbone=lambda *_, **__: backbone, BatchSampler=lambda *_, **__: sampler),
        patch.multiple(deployment, worker_name=lambda: "replica", assigned_device=lambda: "cpu"),
        patch("serve.replica.metrics.EngineMetrics", FakeMetrics),
    ):
        yield sampler


def serve_videos(server: ServeSettings, people: list[AdapterRef], request: VideoRequest) -> Cost:
    """Queue one video of each person, and let the dispatcher drive a replica until they are stored."""
    jobs = open_jobs(server)
    replica = deployment.EngineReplica(server.model_dump(exclude_unset=True))
    dispatcher = Dispatcher(server, jobs, replica.work, lambda: None)
    queued = []
    for person in people:
        target = Target(f"wan:{person.identity_id}", person.identity_id, person.version, location=person.location)
        queued.append(jobs.create("team", target, request, request_id="request", dedupe_key="", dedupe_s=0)[0])

    async def drive() -> None:
        while (work := jobs.open_work()).queued or work.in_progress:
            await dispatcher.dispatch()
            await asyncio.sleep(POLL_S)

    with measuring() as cost:
        asyncio.run(drive())
    assert all(jobs.get(job.id, None).made.likeness for job in queued)
    return cost


def deliver_batch(root: str, settings: Recipe, videos: list[PinnedVideo]) -> Cost:
    """Deliver the videos as a batch's actor does on a GPU."""
    destination = Destination(f"{root}/batch")
    video_maker = maker.VideoMaker(f"{root}/run", settings, "cpu", Safeguards())
    worker = Worker(f"{root}/run", destination, Attempts(destination.state, "job", 3), video_maker, nullcontext)
    tasks = [Task(number, f"{number:064x}", f"{number}.mp4", video) for number, video in enumerate(videos)]
    with measuring() as cost:
        outcomes = Overlap(worker.deliver, lambda task: task.key, lambda _: False).map(tasks)
    assert all(outcome.receipt and outcome.receipt.likeness for outcome in outcomes), outcomes
    return cost


def measure(root: str, videos: int, gpus: int) -> dict[str, Cost]:
    costs: dict[str, Cost] = {}

    def timed(name: str, work: Callable[[], Any]) -> Any:
        with measuring() as costs[name]:
            return work()

    with tempfile.TemporaryDirectory() as folder:
        run = f"{root}/run"
        settings = recipe.load("wan-480p", {"evaluation.identity": str(identity_folder(Path(folder, "sface")))})
        speed = SHARE * cards.get("h100").tflops * 1e12
        planned = video_time(Costs(settings, published_sizes(settings)), "fast", speed, gpus)
        settings = settings.without_fast_mode()  # Its LoRA is loaded once, and is not on this machine.
        Path(folder, "recipe.toml").write_text(settings.to_toml())
        values = {"recipe": f"{folder}/recipe.toml", "adapters": run, "clips": f"{root}/clips", "data": folder}
        server = ServeSettings(**values, max_batch=1, replica_gpus=0, log_level="WARNING")
        open_database(server.database_url)

        size = settings.sampling.height, settings.sampling.width
        frames = pan_photo(photo("a1"), settings.sampling.frames, *size, seed=0)
        request = VideoRequest("a person nods", len(frames), *size, settings.sampling.fps, 4, 1.0, 0)
        manifest = AdapterManifest(BASE_SHA256, "", settings.lora.rank, settings.lora.alpha)
        people = []
        for name in (f"person-{number}" for number in range(videos)):
            store_identity(run, name, inflate_photo(photo("a2"), 10, *size))
            weights = adapters.to_bytes(random_lora(settings), manifest.rank, manifest.alpha)
            people.append(timed("publish", partial(adapters.publish, run, name, weights, manifest)))
        first = people[0]
        pinned = [PinnedVideo(request, (PinnedAdapter(each.identity_id, each.version),)) for each in people]

        transformer = published_transformer(settings)
        timed("verify", partial(adapters.verify, first.location))
        timed("export", partial(export.export, run, first.identity_id, f"{root}/export.safetensors"))
        timed("check the permission", partial(pinned[0].check_permission, run))
        lora = timed("load a cold adapter", partial(load_adapter, first.location, BASE_SHA256, transformer))
        buffers = MixedLora(transformer, ".*")
        buffers.set_rows([[lora.scaled(0.5)]])
        timed("switch to a cached adapter", partial(buffers.set_rows, [[lora]]))
        judge = Judge.from_recipe(settings, run)
        timed("embed ten photos", partial(judge.prepare, pinned[0]))
        timed("score the faces", partial(judge.rate, pinned[0], frames))
        claim = new_claim(settings.name, BASE_SHA256, [first.version], None)
        signer = open_signer(server)
        mp4 = timed("encode and sign", partial(signed_mp4, frames, request.fps, claim, signer, visible_label=False))
        timed("sign alone", partial(provenance.sign, mp4, claim, signer))
        timed("store the video", partial(storage.write_bytes, f"{root}/video.mp4", mp4))

        for name, work in (
            (f"a replica's {videos} videos", partial(serve_videos, server, people, request)),
            (f"a batch's {videos} videos", partial(deliver_batch, root, settings, pinned)),
        ):
            with sleeping_model(settings, planned, frames) as sampler:
                costs[name] = work()
            costs[name].extra = sampler.waits()
    return costs


if __name__ == "__main__":
    parser = argument_parser(__doc__)
    parser.add_argument("--videos", type=int, choices=range(2, 15), default=3, metavar="2..14")
    parser.add_argument("--gpus", type=int, default=1, help="the replica's GPUs, which shorten the plan's durations")
    options = parser.parse_args()
    compare(measure, options, videos=options.videos, gpus=options.gpus)
