"""The same request and seed give the same video at the endpoint, in the batch job and from `api.generate`."""

from pathlib import Path

from magicid import api
from magicid._videos.checker import RequestChecker
from magicid._videos.maker import VideoMaker
from magicid._videos.safeguards import Safeguards
from magicid.backbones import faster
from magicid.clips.mp4 import decode_mp4
from tests.serve import people
from tests.serve.calls import post
from tests.serve.endpoint import BASE
from tests.serve.served import difference
from tests.serve.test_fast_videos import serving, start_replica

__all__ = ["start_replica"]

PROMPT = "a {class_word} nods on the beach"
ROUNDING = 0.5  # in grey levels
REQUESTS = [
    (["cleo"], {"seed": 1, "steering": 0.2, "num_inference_steps": 8}),
    ([None, "dan"], {"seed": 0}),
    (["dan"], {"seed": 2, "size": "32x48", "candidates": 2}),
]


def test_all_three_make_the_same_videos(run, tmp_path, start_replica, monkeypatch):
    monkeypatch.setattr("magicid.clips.steering.LEVELS", (0.6,))  # Each level costs a backward pass through the VAE.
    monkeypatch.setattr("tests.serve.endpoint.BASE_SHA256", people.base_sha256())
    checker = RequestChecker(run.location, run.recipe())
    maker = VideoMaker(run.location, run.recipe(), "cpu", Safeguards())
    with serving(run.recipe(), tmp_path) as (endpoint, client):
        worker = start_replica(endpoint.settings)
        for names, options in REQUESTS:
            side_by_side = {"people": names} if len(names) > 1 else {}
            video = post(client, prompt=PROMPT, **options, **side_by_side or {"model": f"{BASE}:{names[0]}"})
            assert worker.take().result(120) == "completed"
            job = endpoint.jobs.get(video["id"], None)
            assert (job.made.steering == "applied") == ("steering" in options)
            assert job.made.candidates == options.get("candidates", 1)

            made = maker.make(checker.check(names, PROMPT, options))
            assert made.result == job.made

            out = tmp_path / "generated.mp4"
            overrides = {f"sampling.{key}": getattr(job.request, key) for key in ("steering", "steps", "width")}
            api.generate(
                run.location,
                names[-1],
                PROMPT,
                out,
                seed=job.made.seed,
                overrides=overrides,
                device="cpu",
                **side_by_side,
            )

            served, _ = decode_mp4(Path(endpoint.file(job)).read_bytes())
            for mp4 in (made.mp4, out.read_bytes()):
                assert difference(decode_mp4(mp4)[0], served) < ROUNDING


def test_generate_keeps_its_step_cache_and_is_not_bound_by_the_endpoint_s_limits(run, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(faster, "CACHE_THRESHOLD", 100.0)

    def generate(seed, cache=""):
        overrides = {"sampling.steps": 2, "backbone.cache": cache}
        out = api.generate(run.location, "cleo", "nods " * 100, tmp_path / "a.mp4", seed=seed, overrides=overrides)
        return decode_mp4(Path(out).read_bytes())[0]

    plain = generate(0)
    assert difference(plain, generate(2**53)) > ROUNDING
    assert difference(plain, generate(0, "first-block")) > ROUNDING
    assert "does not pass face verification" in caplog.text
