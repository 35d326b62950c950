"""Fast videos in the endpoint: the request, a real replica, and their cost in budgets, shares and autoscaling.

A fast video is sampled with a distillation LoRA. With `wan-480p`, it takes 4 transformer passes, and a standard video
takes 100: two for each of its 50 guided steps. `serving` runs the HTTP API, and `start_replica` returns a real worker
in this process.
"""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest
import sqlalchemy as sa

from magicid import recipe, storage
from magicid.errors import RecipeError
from magicid.laboratory.people import people as laboratory_people
from magicid.models.backbones import base_sha256
from magicid.models.locations import resolve
from magicid.rewards.identity import IdentityReward, references_of
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from serve.api import create_api
from serve.api.schemas.video_request import CreateVideo
from serve.api.videos.model_limits import Limits
from serve.dispatcher import Dispatcher, target_concurrency
from serve.parts import open_jobs
from serve.records.budget import BudgetSpent
from serve.replica.gpu import fit_to_gpu
from serve.schema import IN_PROGRESS, Target, VideoRequest
from serve.settings import ServeSettings
from serve.tables import jobs
from tests.distillation import with_fast
from tests.serve import people
from tests.serve.calls import as_tenant, error_of, post
from tests.serve.endpoint import Server
from tests.serve.fake_judge import FakeJudge
from tests.serve.job_records import ADA, claim
from tests.serve.replica_in_process import saved, serving, start_replica
from tests.tiny_models import tiny_folder, tiny_recipe

__all__ = ["start_replica"]


@pytest.fixture(scope="module")
def wan(tmp_path_factory):
    """`wan-480p` with its shipped steps and guidance, on a narrow model with a stand-in LoRA."""
    folder = tmp_path_factory.mktemp("wan")
    narrow = tiny_recipe("wan-480p", tiny_folder("wan-480p", folder / "model"))
    shipped = {"sampling.steps": recipe.load("wan-480p").sampling.steps}
    return with_fast(narrow.with_overrides(shipped), folder / "lora")


def test_a_fast_wan_480p_video_takes_4_transformer_passes_instead_of_100(wan, tmp_path, start_replica):
    with serving(wan, tmp_path) as (endpoint, client):
        worker = start_replica(endpoint.settings)
        rows = []
        worker.sampler._backbone.transformer.register_forward_hook(lambda _, __, output: rows.append(len(output[0])))
        for fields, quality, passes in (({"quality": "fast"}, "fast", 4), ({}, "standard", 100)):
            rows.clear()
            video = post(client, **fields)
            assert worker.claim_next_job().result(120) == "completed"
            assert (client.get(f"/v1/videos/{video['id']}").json()["quality"], sum(rows)) == (quality, passes)


def test_the_operator_sets_the_default_and_fast_mode_fixes_its_schedule(wan, tmp_path):
    with serving(wan, tmp_path, default_quality="fast") as (_, client):
        limits = client.get("/v1/limits").json()
        assert (limits["qualities"], limits["defaults"]["quality"]) == (["standard", "fast"], "fast")
        assert (limits["defaults"]["num_inference_steps"], limits["negative_prompt"]) == (4, False)
        assert limits["by_quality"] == {
            "standard": {"num_inference_steps": 50, "guidance_scale": 5.0, "negative_prompt": True},
            "fast": {"num_inference_steps": 4, "guidance_scale": 1.0, "negative_prompt": False},
        }
        for fields, expected in (
            ({}, ("fast", 4, 1.0)),
            ({"quality": "fast", "num_inference_steps": 4, "guidance_scale": 1}, ("fast", 4, 1.0)),
            ({"quality": "standard"}, ("standard", 50, 5.0)),
            ({"num_inference_steps": 30}, ("standard", 30, 5.0)),  # A client from before fast mode.
            ({"negative_prompt": "snow"}, ("standard", 50, 5.0)),
        ):
            video = post(client, **fields)
            assert (video["quality"], video["num_inference_steps"], video["guidance_scale"]) == expected
        for field, value in (("num_inference_steps", 8), ("guidance_scale", 5), ("negative_prompt", "snow")):
            error = error_of(client.post("/v1/videos", json={"prompt": "a man", "quality": "fast", field: value}), 400)
            assert (error["param"], "with quality `fast`" in error["message"]) == (field, True)
        assert error_of(client.post("/v1/videos", json={"prompt": "a", "quality": "hd"}), 400)["param"] == "quality"


def test_a_retry_finds_its_video_after_the_default_has_changed(wan, tmp_path):
    request = {"json": {"prompt": "a man", "seed": 1}, "headers": {"Idempotency-Key": "k"}}
    with serving(wan, tmp_path) as (endpoint, client):
        first = client.post("/v1/videos", **request).json()
        restarted = create_api(endpoint.settings.model_copy(update={"default_quality": "fast"}), endpoint.parts)
        with Server(restarted) as server, as_tenant(server, endpoint, "team-a") as later:
            assert later.post("/v1/videos", **request).json()["id"] == first["id"]
            request["json"]["quality"] = "fast"
            assert error_of(later.post("/v1/videos", **request), 422)["code"] == "idempotency_key_reused"


def test_without_its_file_only_fast_mode_is_unavailable(wan, tmp_path, start_replica, caplog):
    missing = wan.with_overrides({"fast.lora": "models/Wan2.1-Distill-Loras", "sampling.steps": 1})
    with caplog.at_level(logging.WARNING, "magicid.serve"), serving(missing, tmp_path) as (endpoint, client):
        assert "magicid models fetch --recipe wan-480p" in caplog.text
        assert client.get("/v1/limits").json()["qualities"] == ["standard"]
        error = error_of(client.post("/v1/videos", json={"prompt": "a man", "quality": "fast"}), 400)
        assert (error["param"], "magicid models fetch" in error["message"]) == ("quality", True)
        assert "models/" not in error["message"]
        post(client)
        assert start_replica(endpoint.settings).claim_next_job().result(120) == "completed"
        assert not fit_to_gpu(endpoint.settings)[0].fast.lora, "no GPU memory is planned for it"
    for settings in (missing, recipe.load("face-world")):
        with pytest.raises(RecipeError, match="default_quality"):
            Limits(settings, ServeSettings(default_quality="fast"))


def test_a_lora_of_another_model_fails_only_fast_videos(wan, tmp_path, start_replica, caplog):
    foreign = with_fast(recipe.load("face-world"), tmp_path / "lora").fast.lora
    with serving(wan.with_overrides({"fast.lora": foreign, "sampling.steps": 1}), tmp_path) as (endpoint, client):
        worker = start_replica(endpoint.settings)
        video = post(client, quality="fast")
        assert "fast videos will fail on this replica" in caplog.text
        assert worker.claim_next_job().result(120) == "fast_unavailable"
        assert "`standard`" in client.get(f"/v1/videos/{video['id']}").json()["error"]["message"]
        post(client)
        assert worker.claim_next_job().result(120) == "completed"


def test_the_endpoint_says_that_it_ignores_the_step_cache(wan, tmp_path, caplog):
    for cache in ("", "first-block"):
        fit_to_gpu(ServeSettings(recipe=saved(wan.with_overrides({"backbone.cache": cache}), tmp_path)))
        assert ("backbone.cache has no effect in the endpoint" in caplog.text) == bool(cache)


@pytest.mark.slow
def test_a_real_replica_steers_and_verifies_fast_videos(tmp_path, start_replica):
    world = recipe.load("demo")  # Its LoRA is trained, so the clip shows a face.
    run = Run(str(tmp_path / "run"))
    adapter = people.publish(run.location, "ada", 7, "t", base=base_sha256(world))
    faces = IdentityReward.from_pretrained(resolve(world.rewards.identity), detection_size=128)
    references = references_of(list(laboratory_people("test", 1)[0].photos), faces).tolist()
    run.write(identity_uri("ada"), [Identity("ada", "t", [], references=references)], Identity)
    storage.write_bytes(run.path("recipe.toml"), world.to_toml().encode())
    settings = ServeSettings(recipe=run.path("recipe.toml"), adapters=run.location, data=str(tmp_path / "data"))
    worker = start_replica(settings)
    store = open_jobs(settings)
    worker._judge.get().rate = FakeJudge(0.3, 0.6).rate

    request = VideoRequest("a person nods in the kitchen", 13, 48, 48, 8, 4, 1.0, 1, quality="fast")
    request = replace(request, steering=0.3, candidates=3, require_verified=True)
    job, _ = store.create("t", Target("m", "ada", adapter.version), request, request_id="r", dedupe_key="k", dedupe_s=0)
    assert worker.claim_next_job().result(120) == "completed"
    made = store.get(job.id, "t").made
    assert (made.steering, made.candidates, made.verified) == ("applied", 2, True)


# ---- cost ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def queue(wan, store):
    """Return a function that queues a video of a tenant as the API would."""
    limits = Limits(wan, ServeSettings())

    def create(tenant, quality, n=1, **options):
        first, *others = limits.requests(CreateVideo(prompt="a man", quality=quality, n=n))
        call = {"request_id": "r", "dedupe_key": "k", "dedupe_s": 0, "others": others}
        return store.create(tenant, ADA, first, **call, **options)[0]

    return create


def complete(store, clock, seconds):
    job = claim(store)
    clock.now += seconds
    assert store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", gpu_seconds=seconds)


def test_a_budget_reserves_the_passes_and_the_decoding_of_fast_videos(store, clock, queue):
    queue("a", "standard")
    complete(store, clock, 100)  # One second per pass, so a fast video is estimated at 4.2 s.
    with pytest.raises(BudgetSpent, match="this request may need 47"):
        queue("a", "fast", n=11, gpu_seconds_per_month=143)
    queue("a", "fast", n=10, gpu_seconds_per_month=143)


def test_a_tenant_gets_24_fast_videos_for_each_standard_video_of_another(store, clock, queue):
    queue("slow", "standard", n=2)
    clock.now += 1
    queue("quick", "fast", n=30)
    order = [claim(store).tenant for _ in range(32)]
    assert order == ["slow", *["quick"] * 24, "slow", *["quick"] * 6]  # 100 passes / 4.2 = 23.8


def test_autoscaling_follows_the_quality_of_the_open_videos(store, clock, queue):
    settings = ServeSettings(max_batch=1, max_replicas=50, drain_s=60)
    dispatcher = Dispatcher(settings, store, work=None, deliver=lambda: 0)

    def replicas():
        dispatcher.update_job_duration()
        return target_concurrency(store.open_work().queued, dispatcher.job_s, settings)

    queue("a", "standard")
    complete(store, clock, 300)
    queue("a", "fast", n=11)
    assert (replicas(), dispatcher.job_s) == (3, pytest.approx(12.6)), "estimated from the standard video"
    complete(store, clock, 28)
    assert (replicas(), dispatcher.job_s) == (5, pytest.approx(28)), "measured on a fast video"
    queue("a", "standard")
    assert replicas() == 10  # (10 * 28 s + 300 s) / 60 s


def test_a_replica_of_an_earlier_version_cannot_claim_a_fast_video(store, database, queue):
    video = queue("a", "fast")
    values = {"status": IN_PROGRESS, "worker": "old", "lease_until": 2e3, "fence": 1, "further_fence": 1}
    with pytest.raises(sa.exc.IntegrityError), database.session() as connection:
        connection.execute(sa.update(jobs).where(jobs.c.id == video.id).values(values))
    assert claim(store).request.quality == "fast"
