"""The same request and seed give the same video at the endpoint, in the batch job and from `api.generate`.

`run` has random adapters and photos of cleo and dan, for a tiny video model. None in a list of people is a stranger,
who has no adapter. `campaign` runs the batch job, and `start_replica` the endpoint's worker, both in this process.
"""

import json
from pathlib import Path

import pytest

from magicid import api
from magicid.clips.mp4 import decode_mp4
from magicid.models.backbones import faster
from magicid.videos._generation.maker import VideoMaker
from tests.serve import people
from tests.serve.calls import post
from tests.serve.endpoint import BASE
from tests.serve.replica_in_process import serving, start_replica
from tests.serve.served import difference
from tests.videos.batch.conftest import campaign

__all__ = ["campaign", "start_replica"]

PROMPT = "a {class_word} nods on the beach"
ROUNDING = 0.5  # in grey levels
REQUESTS = [
    (["cleo"], {"seed": 1, "steering": 0.2, "num_inference_steps": 8}),
    ([None, "dan"], {"seed": 0}),
    (["dan"], {"seed": 2, "size": "32x48", "candidates": 2}),
]


@pytest.mark.slow
def test_all_three_make_the_same_videos(run, campaign, tmp_path, start_replica, monkeypatch):
    monkeypatch.setattr("magicid.clips.steering.LEVELS", (0.6,))  # Each level costs a backward pass through the VAE.
    monkeypatch.setattr("tests.serve.endpoint.BASE_SHA256", people.base_sha256())
    table = tmp_path / "videos.jsonl"
    rows = [
        {"person": [name or "(stranger)" for name in names], "prompt": PROMPT, **options} for names, options in REQUESTS
    ]
    table.write_text("\n".join(map(json.dumps, rows)))
    campaign.run = run.location
    batch = campaign.generate(requests=str(table), maker=VideoMaker)
    with serving(run.recipe(), Path(run.location).parent) as (endpoint, client):
        worker = start_replica(endpoint.settings)
        for row, (names, options) in enumerate(REQUESTS):
            side_by_side = {"people": names} if len(names) > 1 else {}
            video = post(client, prompt=PROMPT, **options, **side_by_side or {"model": f"{BASE}:{names[0]}"})
            assert worker.claim_next_job().result(120) == "completed"
            job = endpoint.jobs.get(video["id"], None)
            assert (job.made.steering == "applied") == ("steering" in options)
            assert job.made.candidates == options.get("candidates", 1)
            assert campaign.column("likeness")[row] == pytest.approx(job.made.likeness, abs=0.01)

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
            for file in (Path(batch[row].location), out):
                assert difference(decode_mp4(file.read_bytes())[0], served) < ROUNDING


def test_generate_keeps_its_step_cache_and_is_not_bound_by_the_endpoint_s_limits(run, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(faster, "CACHE_THRESHOLD", 100.0)

    def generate(cache):
        overrides = {"sampling.steps": 2, "backbone.cache": cache}
        out = api.generate(run.location, "cleo", "nods " * 100, tmp_path / "a.mp4", seed=2**60, overrides=overrides)
        return decode_mp4(Path(out).read_bytes())[0]

    assert difference(generate(""), generate("first-block")) > ROUNDING
    assert "does not pass face verification" in caplog.text
