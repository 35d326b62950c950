"""A batch with a broken process, an unusable destination, a failing moderation service and long videos.

`campaign.generate` runs the batch job in this process, on CSV rows of `person,prompt,file`. Its fake model calls
`while_making` before each video. `loaded` has one entry for each time the model was loaded, and `made` lists the
prompts that the last job generated.
"""

import errno
import threading
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import httpx
import pytest

from magicid import _faults, recipe
from magicid.adapters import provenance
from magicid.errors import MagicIDError, StorageError
from magicid.operations.planning import _clip_limit
from magicid.people.privacy import consent
from magicid.videos._delivery.destination import Destination
from magicid.videos._generation.request import VideoRequest
from magicid.videos._generation.sampler import BatchSampler
from ray_jobs import video_pool
from tests.adapters.authorities import timestamp_authority

ROWS = [f"ada,nods,{number}" for number in range(8)]


@pytest.fixture(autouse=True)
def without_collections(monkeypatch):
    monkeypatch.setattr("gc.collect", lambda: 0)  # There are no actors to free, and it takes a second.


def test_a_broken_process_is_replaced_and_fails_no_row(campaign):
    def break_the_first_process(request):
        if len(campaign.loaded) == 1 and len(campaign.made) >= 2:
            raise RuntimeError("CUDA error: an illegal memory access was encountered")

    campaign.while_making = break_the_first_process
    assert {video.status for video in campaign.generate(*ROWS)} == {"completed"}
    assert (len(campaign.loaded), len(campaign.made)) == (2, len(ROWS))


def test_a_batch_that_can_store_no_video_stops_and_resumes(campaign):
    error = StorageError("cannot write the video", "check the disk")
    error.__cause__ = OSError(errno.EIO, "Input/output error")
    with (
        mock.patch.object(Destination, "deliver", side_effect=error),
        pytest.raises(MagicIDError, match="cannot write"),
    ):
        campaign.generate(*ROWS)
    assert len(campaign.made) == 3
    assert {video.status for video in campaign.generate(*ROWS)} == {"completed"}


def test_rows_that_failed_before_run_last(campaign):
    campaign.while_making = mock.Mock(side_effect=[ValueError(), None, None])
    campaign.generate("ada,nods")
    campaign.generate("ada,nods", "ada,talks")
    assert campaign.made == ["talks", "nods"]


@pytest.fixture
def moderated(campaign, tmp_path, monkeypatch):
    """Return a function that runs the real maker. `status_of` gives the service's status for a request's input."""
    monkeypatch.setattr(_faults, "OUTAGE_S", 60)
    monkeypatch.setattr(video_pool, "_WANTED_BLOCKS", 1)
    (policy := tmp_path / "policy.toml").write_text('[service]\nurl = "http://127.0.0.1:9/v1"\n')
    overrides = {"resources.generator.gpus": 1, "resources.threads": 0, "sampling.steps": 1}

    def generate(rows, status_of):
        def post(client, path, json):
            return httpx.Response(status_of(json["input"]), json={"results": [{"flagged": False}]})

        monkeypatch.setattr(httpx.Client, "post", post)
        return campaign.generate(*rows, maker=video_pool.load_maker, moderation=str(policy), overrides=overrides)

    return generate


def test_the_next_clip_is_sampled_while_a_failed_check_is_repeated(moderated):
    has_failed = threading.Event()

    def status_of(content):
        if isinstance(content, str) or (sample.call_count == 2 and has_failed.is_set()):
            return 200
        has_failed.set()
        return 500

    with mock.patch.object(BatchSampler, "sample", autospec=True, side_effect=BatchSampler.sample) as sample:
        assert {video.status for video in moderated(ROWS[:2], status_of)} == {"completed"}
    first, second = sample.call_args_list
    assert first.args[0] is second.args[0], "the model was loaded once"


def test_a_wrong_moderation_key_is_not_waited_out(moderated, monkeypatch):
    monkeypatch.setattr(video_pool.ray_data, "MAX_FAILED_PASSES", 1)
    with pytest.raises(MagicIDError, match="status 401"):
        moderated(ROWS[:1], status_of := mock.Mock(return_value=401))
    assert status_of.call_count == 1


@pytest.mark.parametrize(("withdraws", "status", "files"), [(False, "completed", 1), (True, "denied", 0)])
def test_a_video_waits_for_its_time_stamp_without_a_time_limit(
    campaign, tmp_path, monkeypatch, withdraws, status, files
):
    def start_outage(*arguments, sample=BatchSampler.sample):
        limits.append(len(video_pool.process_limits._limits))
        authority.failure = "overloaded"
        return sample(*arguments)

    def end_outage(warning):
        limits.append(len(video_pool.process_limits._limits))
        authority.failure = None
        if withdraws:
            consent.withdraw(campaign.run, "ada")

    limits = []
    monkeypatch.setattr(BatchSampler, "sample", start_outage)
    monkeypatch.setattr(video_pool.worker_activity, "waiting_for_timestamp", end_outage)
    overrides = {"resources.threads": 0, "sampling.steps": 1, "fleet.clip_limit_s": 600}
    with timestamp_authority(tmp_path / "authority") as authority:
        options = {"maker": video_pool.load_maker, "timestamp_url": authority.url, "overrides": overrides}
        (video,) = campaign.generate(ROWS[0], **options)
    assert limits == [1, 0], "the clip is sampled once within its limit, and waits without it"
    stamps = [provenance.read(file.read_bytes()).stamped_at for file in campaign.out.rglob("*.mp4")]
    assert (video.status, len(stamps), all(stamps)) == (status, files, True)


def test_a_rows_time_limit_grows_with_its_work(campaign):
    overrides = {"sampling.steps": 10, "fleet.clip_limit_s": 4}
    with mock.patch.object(video_pool.process_limits, "time_limit", side_effect=nullcontext) as limit:
        campaign.generate("ada,nods,5", "ada,nods,30", header="person,prompt,num_inference_steps", overrides=overrides)
    # The limit of 4 s is for 10 steps. It triples for 30 steps, but does not shrink for 5.
    assert sorted(call.args[0] for call in limit.call_args_list) == pytest.approx([4, 12])


def test_the_time_limit_grows_on_a_slow_gpu(monkeypatch):
    settings = recipe.load("wan-480p")
    clip = settings.sampling
    request = VideoRequest("nods", clip.frames, clip.height, clip.width, clip.fps, clip.steps, clip.guidance_scale, 0)

    def seconds(gpu, request=None):
        monkeypatch.setattr(_clip_limit, "local_gpus", lambda: [SimpleNamespace(name=gpu)])
        return _clip_limit.ClipLimit(settings, "cuda").seconds(request)

    assert seconds("NVIDIA H100 80GB HBM3", request) == settings.fleet.clip_limit_s
    # `magicid plan` estimates about 1,800 s and 2,800 s for these clips.
    assert seconds("an unknown GPU") > seconds("NVIDIA RTX A6000") > 2 * 1800
    assert seconds("NVIDIA A100-SXM4-80GB", replace(request, frames=129)) > 2 * 2800
