"""`wan-480p-fast` on one 24 GB GPU, from photos through a review to a served video and an export.

small_gpu_run.py says which parts are real. The numbers of clips and prompts are the shipped ones.
"""

import pytest
from typer.testing import CliRunner

from magicid import adapters
from magicid.cli import app
from magicid.clips.mp4 import decode_mp4
from magicid.runs.directory import Run, pairs_uri
from magicid.schema import STILL_CLIP, TRAINED_CLIP, MetricRow, Pair, ScoredClip
from tests.ray_jobs import job
from tests.ray_jobs.small_gpu_run import FRAMES, HEIGHT, WIDTH, fetch_models, running_head, train_alex
from tests.reviews import require_approval
from tests.serve.deployed import deployed

pytestmark = pytest.mark.soak  # test_recipes_run.py covers its stages

NAME = "wan-480p-fast"
# On this GPU, the recipe streams its weights. The job cannot derive the shares from a scaled-down model, and the
# full-size estimates need more host memory than the tests have.
OVERRIDES = {"memory.host_gib": 128, "memory.stream_for_training": 1, "memory.stream_for_generation": 1}


def magicid(*arguments):
    result = CliRunner().invoke(app, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    return result.output


def test_photos_become_a_reviewed_adapter_that_serves_fast_videos(tmp_path, tmp_path_factory):
    home = tmp_path
    run = Run(str(home / "run"))
    fetch_models(NAME, home, tmp_path_factory.mktemp("publishers"))
    with running_head(home) as head:
        log = train_alex(NAME, OVERRIDES, head, home)
        assert log.index("of the base model's standard motion (5 pairs of clips)") < log.index("hpo alex")
        assert run.recipe().repository.quality == "fast"

        clips = [clip for clip in run.read_parts("scored", ScoredClip) if clip.kind == TRAINED_CLIP]
        assert (len(clips), len({clip.prompt for clip in clips})) == (10, 5)
        assert all(None not in (clip.embeddings, clip.motion_reward, clip.semantics_reward) for clip in clips)
        assert any(pair.loser_kind == STILL_CLIP for pair in run.read(pairs_uri("alex"), Pair))
        assert job.adapter_sha256(home / "run", "alex") != job.sft_sha256(run, "alex")
        evaluated = run.read_parts("evaluation/alex", MetricRow)
        assert sum(row.method == "hpo" and row.error is None for row in evaluated) == 12
        assert "fast" in magicid("verdicts", run.location)

        require_approval(run.location)
        (published,) = adapters.list_versions(run.location, "alex")
        request = {"model": f"{NAME}:alex", "prompt": "a man walks", "size": f"{WIDTH}x{HEIGHT}", "num_frames": FRAMES}
        (home / "endpoint.toml").write_text(run.recipe().with_overrides(OVERRIDES).to_toml())
        settings = {"recipe": str(home / "endpoint.toml"), "adapters": run.location}
        with deployed(head, home / "head.log", tmp_path_factory.mktemp("endpoint"), "team-a", **settings) as endpoint:
            assert endpoint.client.post("/v1/videos", json=request).is_client_error
            magicid("adapters", "approve", run.location, "alex")
            # The endpoint caches decisions for two seconds.
            endpoint.get(f"/v1/models/{NAME}:alex", until=lambda response: response.json()["available"])
            video, content = endpoint.generate(**request)
    assert (video["lora_version"], video["quality"], video["num_inference_steps"]) == (published.version, "fast", 4)
    assert decode_mp4(content)[0].shape == (FRAMES, HEIGHT, WIDTH, 3)

    advice = magicid("adapters", "export", run.location, "alex", "--out", home / "alex.safetensors")
    assert (home / "alex.safetensors").exists()
    for setting in ("Wan2.1-Distill-Loras", "strength_model 1", "4 steps and shift 5", "sampler_name `euler`"):
        assert setting in " ".join(advice.split())
