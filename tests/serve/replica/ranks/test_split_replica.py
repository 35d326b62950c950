"""A replica whose model is split over several ranks generates the same videos as one process, and loses no job.

The test's process is rank 0, the `Leader`. `ranks` starts the followers as CPU processes and yields the channel to
them. `report` returns how many LoRA adapters rank 1 has received and still holds, and whether its buffers contain any.
`narrow(name)` is a built-in recipe with a tiny random model. The outcome "lost" means that a job went back to the
queue.
"""

from __future__ import annotations

import functools
import threading
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch._dynamo.testing import CompileCounter

from magicid import adapters
from magicid.errors import GenerationError
from magicid.models.backbones import load_backbone, strips
from magicid.models.backbones.people import TokenAssignment
from magicid.models.backbones.token_parallel import TokenGroup
from magicid.storage import join, remove
from magicid.videos._generation.adapter_loading import load_adapter
from magicid.videos._generation.sampler import BatchSampler
from serve.records.jobs import JobStore
from serve.replica import eviction
from serve.replica.adapter_cache import AdapterCache
from serve.replica.ranks.channel import RankFailure
from serve.replica.ranks.split_model import Leader
from serve.replica.worker import Worker
from serve.schema import CANCELLED, COMPLETED, FAILED, GENERATION_FAILED, QUEUED, Target, VideoRequest
from tests.models.backbones.random_loras import published_lora
from tests.models.backbones.split_lora import random_lora
from tests.serve.job_records import migrated_database
from tests.serve.replica.ranks.group import break_at, decode_strips, follow, has_copies, ranks, report
from tests.serve.sampler_steps import finish
from tests.serve.worker_bench import FakeClipWriter, FakeMetrics, PausableSampler, until

pytestmark = pytest.mark.slow

REQUEST = VideoRequest("a man jumps", 5, 32, 48, 8, 3, 5.0, 7)


def mixed_batch(recipe, channel=None):
    """Return the latents and frames of one batch with every kind of video, each of 27 tokens."""
    backbone = load_backbone(recipe, only_clips=True)
    torch.manual_seed(0)
    ada, bruno, fast = (random_lora(backbone.transformer, extracted=number == 2) for number in range(3))
    sampler = BatchSampler(backbone, max_batch=5, distillation=fast, model=channel and Leader(backbone, channel))
    side = 3 * backbone.token_grid().pixels
    random = np.random.default_rng(0)
    request = replace(REQUEST, frames=9, height=side, width=side)
    sampler.admit("scaled", replace(request, lora_scale=0.5), ada)
    sampler.step()
    sampler.admit("fast", replace(request, quality="fast"), bruno)
    sampler.admit("two people", request, ada, bruno)
    apart = TokenAssignment.of(
        random.integers(3, size=27), 2, backbone.device
    )  # Random weights draw no faces to detect.
    sampler._rows["two people"].people = SimpleNamespace(apart=apart, is_due=lambda _: True, locate=lambda *_: None)
    if not recipe.backbone.why_no_first_frame():
        photo = random.integers(256, size=(side, side, 3), dtype=np.uint8)
        sampler.admit("photo", request, ada, first_frame=photo)
        sampler.admit("fast photo", replace(request, quality="fast"), ada, first_frame=photo)
    latents = finish(sampler)
    return latents, np.stack(sampler.decode_all([(clip, request) for clip in latents.values()])).astype(int)


@pytest.mark.parametrize(
    ("name", "videos", "streamed"), [("wan-480p", 3, 0), ("wan22-480p", 3, 0), ("wan22-5b", 5, 0), ("wan-480p", 3, 1)]
)
def test_two_ranks_generate_the_videos_of_one_process(narrow, name, videos, streamed):
    expected_latents, expected_frames = mixed_batch(narrow(name))
    recipe = narrow(name).with_overrides({"memory.stream_for_generation": streamed})
    with ranks(follow, recipe) as channel:
        latents, frames = mixed_batch(recipe, channel)
        assert report(channel)["received"] == 3, "each adapter is sent once"
    assert len(frames) == videos
    torch.testing.assert_close(latents, expected_latents, atol=1e-4, rtol=1e-4)
    assert np.abs(frames - expected_frames).max() <= 1


@pytest.mark.parametrize("name", ["wan-480p", "wan22-5b"])
def test_three_uneven_strips_have_no_seams_and_leave_the_decoder_unchanged(narrow, name):
    backbone = load_backbone(narrow(name), parts=("vae",))
    # Each rank decodes one horizontal strip of the frames. Rank 0 gets two of the five latent rows.
    heights = []
    backbone.pipeline.vae.decoder.register_forward_pre_hook(lambda _, inputs: heights.append(inputs[0].shape[3]))
    latents = torch.randn(1, 4, 3, 5, 4, generator=torch.Generator().manual_seed(0))
    with ranks(decode_strips, narrow(name), size=3) as channel, channel.command("decode", latents):
        pixels = strips.decode(backbone, latents, TokenGroup.of())
    assert set(heights) == {2}
    torch.testing.assert_close(pixels, backbone.pixels(latents), atol=0.1, rtol=0)
    assert not strips.can_decode(backbone, latents, 6)
    backbone.pipeline.vae.enable_tiling()
    assert not strips.can_decode(backbone, latents, 2)


def test_a_clip_that_is_not_finite_leaves_the_ranks_in_step(narrow):
    with ranks(follow, narrow("wan-480p")) as channel:
        backbone = load_backbone(narrow("wan-480p"))
        sampler = BatchSampler(backbone, max_batch=1, model=channel and Leader(backbone, channel))
        with pytest.raises(GenerationError, match="NaN"):
            sampler.decode_all([(torch.full((1, 4, 2, 4, 6), torch.nan), REQUEST)])
        assert sampler.decode_all([(torch.zeros(1, 4, 2, 4, 6), REQUEST)])[0].shape == (5, 32, 48, 3)


def test_all_blocks_and_adapters_share_one_compiled_graph_and_dropped_adapters_leave_the_followers(narrow):
    torch.compiler.reset()
    compiled = narrow("wan-480p").with_overrides({"backbone.compile": True})
    compiler = CompileCounter()
    backbone = load_backbone(compiled, only_clips=True, compiler=compiler)
    fast = random_lora(backbone.transformer, extracted=True)
    with ranks(follow, narrow("wan-480p")) as channel:
        sampler = BatchSampler(backbone, max_batch=1, distillation=fast, model=channel and Leader(backbone, channel))
        for _ in range(3):
            sampler.admit("video", replace(REQUEST, quality="fast"), random_lora(backbone.transformer))
            finish(sampler)
        assert report(channel) == {"received": 4, "held": 2, "copies": True}
    assert compiler.frame_count == 1


class Replica:
    """A worker on two ranks with a database and one published adapter."""

    def __init__(self, recipe, folder, channel):
        self.channel = channel
        self.backbone = load_backbone(recipe)
        run = str(folder / "run")
        base = self.backbone.base_sha256
        lora = recipe.lora
        manifest = adapters.AdapterManifest(base, "", rank=lora.rank, alpha=lora.alpha, owner="t")
        ref = adapters.publish(run, "ada", adapters.to_bytes(published_lora(recipe), lora.rank, lora.alpha), manifest)
        self.target = Target("base:ada", "ada", ref.version, location=ref.location, owner="t")
        self.database = migrated_database(f"sqlite:///{folder / 'records.sqlite'}")
        self.jobs = JobStore(self.database, lease_s=60, max_attempts=3, retention_s=600, max_queued=10)
        self.sampler = PausableSampler(self.backbone, max_batch=2, model=channel and Leader(self.backbone, channel))
        self.clips = FakeClipWriter()
        load = functools.partial(load_adapter, base_sha256=base, transformer=self.backbone.transformer)
        parts = (self.sampler, AdapterCache(load, 1 << 30), self.jobs, self.clips, FakeMetrics())
        self.worker = Worker("one", *parts, lease_s=60, gpus=2, run=run)
        channel.on_failure = self.worker.fail

    def take(self, key, **changes):
        """Queue and claim a video. Return its id and the future of its outcome."""
        request = replace(REQUEST, **changes)
        job, _ = self.jobs.create("t", self.target, request, request_id=key, dedupe_key=key, dedupe_s=0)
        return job.id, self.worker.claim_next_job()


@pytest.fixture
def replica(narrow, tmp_path, monkeypatch):
    monkeypatch.setattr(eviction, "PERIOD_S", 0.05)
    with ranks(follow, narrow("wan-480p")) as channel:
        created = Replica(narrow("wan-480p"), tmp_path, channel)
        created.worker.start()
        yield created
        created.sampler.unpaused.set()
        created.worker.stop()
        created.database.close()


def test_cancelling_a_video_does_not_disturb_the_others(replica):
    cancelled, outcome = replica.take("cancelled", steps=1000)
    assert replica.take("decoded between its steps")[1].result(60) == COMPLETED
    _, beside = replica.take("running when it is cancelled")
    replica.jobs.cancel(cancelled, "t")
    assert (outcome.result(60), beside.result(60)) == (CANCELLED, COMPLETED)
    assert replica.take("alone")[1].result(60) == COMPLETED
    assert np.ptp(np.stack(list(replica.clips.kept.values())), axis=0).max() <= 1


def test_a_deleted_adapter_leaves_every_rank_of_an_idle_replica(replica):
    assert replica.take("before")[1].result(60) == COMPLETED
    assert report(replica.channel) == {"received": 1, "held": 1, "copies": True}
    remove(join(replica.target.location, adapters.MANIFEST_NAME))
    until(lambda: report(replica.channel) == {"received": 1, "held": 0, "copies": False})
    assert not replica.worker.cache.resident()
    assert not has_copies(replica.sampler._lora)
    replica.target = Target("base")
    assert replica.take("after")[1].result(60) == COMPLETED


@pytest.mark.parametrize("part", ["transformer", "decoder"])
@pytest.mark.parametrize(("rank", "fault"), [(0, "memory"), (1, "memory"), (1, "death")])
def test_a_failing_rank_returns_all_jobs_to_the_queue(replica, rank, fault, part):
    if rank:
        with replica.channel.command("break_at", part, fault):
            pass
    else:
        break_at(replica.backbone, part, fault)
    with replica.worker._finisher.gpu_turn:  # Both videos join the batch before its first step.
        taken = [replica.take("short"), replica.take("long", steps=1000)]
    for job_id, outcome in taken:
        assert (outcome.result(60), replica.jobs.get(job_id, "t").status) == ("lost", QUEUED)
    assert isinstance(replica.worker.failure, RankFailure)
    assert replica.worker.claim_next_job() is None


@pytest.mark.parametrize(("part", "stage"), [("transformer", "generation"), ("decoder", "decoding")])
def test_a_video_that_runs_out_of_memory_alone_fails_at_once_with_advice(replica, caplog, part, stage):
    replica.clips.gate.clear()
    innocent, earlier = replica.take("already decoded")
    earlier.slot_freed.result(60)
    break_at(replica.backbone, part, "memory")
    job_id, outcome = replica.take("too large")
    assert (outcome.result(60), earlier.result(60)) == (GENERATION_FAILED, "lost")
    replica.clips.gate.set()
    job = replica.jobs.get(job_id, "t")
    assert (job.status, job.attempt, replica.jobs.get(innocent, "t").status) == (FAILED, 1, QUEUED)
    (logged,) = (record.error for record in caplog.records if getattr(record, "job", "") == job_id)
    assert f"out of memory during {stage}" in logged["problem"]
    assert logged["action"].startswith("set --")


def test_retried_jobs_do_not_share_a_batch_again(replica):
    replica.sampler.unpaused.clear()
    for key in ("too large", "innocent"):
        replica.jobs.create("t", replica.target, REQUEST, request_id=key, dedupe_key=key, dedupe_s=0)
        replica.worker._claims.add(replica.jobs.leases.claim("one"))
    replica.worker._claims.requeue_all(broken=True)
    first = replica.worker.claim_next_job()
    assert replica.worker.claim_next_job() is None
    replica.sampler.unpaused.set()
    assert first.result(60) == COMPLETED
    assert replica.worker.claim_next_job().result(60) == COMPLETED


def test_jobs_return_to_the_queue_while_rank_0_is_stuck_as_with_nccl(replica):
    stuck = threading.Event()
    released = threading.Event()

    def wait(*_):
        stuck.set()
        released.wait(60)

    replica.backbone.transformer.blocks[1].register_forward_pre_hook(wait)
    job_id, outcome = replica.take("video")
    assert stuck.wait(60)
    replica.worker.fail(RankFailure("rank 1 failed"))
    assert outcome.slot_freed.done(), "Ray Serve replaces a replica only after its calls have returned"
    assert replica.jobs.get(job_id, "t").status == QUEUED
    released.set()
