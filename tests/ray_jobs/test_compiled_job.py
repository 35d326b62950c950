"""The main job through `ray job submit`, with Inductor, and on a GPU also the endpoint. It needs no download.

The narrow Wan has random weights, so compiled_job/ blends a face into its clips. The photographs and the face models
are real.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from magicid import adapters, recipe
from magicid.clips.mp4 import decode_mp4
from magicid.operations.planning.needed_models import model_locations
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from magicid.world import SAME_PERSON
from tests import real_faces
from tests.distillation import write_stand_in
from tests.ray_jobs import job, nodes
from tests.ray_jobs.small_gpu_run import FRAMES, HEIGHT, WIDTH, running_head, train_alex
from tests.rewards.folders import motion_folder, semantics_folder
from tests.serve.deployed import deployed
from tests.tiny_models import DEVICE, tiny_folder

pytestmark = [pytest.mark.slow, pytest.mark.gpu_job, pytest.mark.xdist_group("ray-2")]

NAME = "wan-480p-fast"
ON_GPU = DEVICE.type == "cuda"
OVERRIDES = {
    "backbone.compile": True,  # So little work would not repay it.
    "sft.segmenter": "",  # SAM 2 would need a download.
    "sft.steps": 6,
    "repository.base_clips": 2,
    "repository.trained_clips": 2,
    "hpo.validate_every": 0,
    "evaluation.clips": 0,
    "memory.gpu_gib": 79,
}


def write_narrow_models(home):
    shipped = recipe.load(NAME, OVERRIDES)
    folders = {key: home / path for key, path in model_locations(shipped).items()}
    tiny_folder("wan-480p", folders["backbone.path"])
    write_stand_in(shipped.with_overrides({"backbone.path": str(folders["backbone.path"])}), folders["fast.lora"])
    for path in (shipped.rewards.identity, shipped.evaluation.identity):
        real_faces.identity_folder(home / path)
    motion_folder(folders["rewards.motion"])
    semantics_folder(folders["rewards.semantics"])


def compilations(home, role):
    """Return the record of each process of a role that has checked a compiled block."""
    events = home / "events"
    files = [events / f"compiled{file.suffix}" for file in events.glob(f"{role}.*")]
    return [json.loads(file.read_text()) for file in files if file.exists()]


def test_real_photographs_become_an_adapter_on_the_compiled_path(tmp_path, tmp_path_factory, monkeypatch):
    home = tmp_path
    run = Run(str(home / "run"))
    write_narrow_models(home)
    monkeypatch.delenv("TORCHINDUCTOR_CACHE_DIR", raising=False)  # The processes must find their shared folder alone.
    with running_head(home, Path(__file__).with_name("compiled_job")) as head:
        output = train_alex(NAME, OVERRIDES | {"evaluation.identity": str(home / "models/sface")}, head, home)
        (published,) = adapters.list_versions(run.location, "alex")
        if ON_GPU:
            settings = {"recipe": str(home / "endpoint.toml"), "adapters": run.location}
            (home / "endpoint.toml").write_text(run.recipe().with_overrides({"backbone.compile": None}).to_toml())
            with deployed(head, home / "head.log", tmp_path_factory.mktemp("api"), "team-a", **settings) as endpoint:
                for quality in ("fast", "standard"):
                    video, content = endpoint.generate(model=f"{NAME}:alex", prompt="a man walks", quality=quality)
                    assert (video["lora_version"], video["quality"]) == (published.version, quality)
                    assert decode_mp4(content)[0].shape == (FRAMES, HEIGHT, WIDTH, 3)

    assert "uncompiled" not in output
    assert job.adapter_sha256(home / "run", "alex") != job.sft_sha256(run, "alex")
    (sft,), (hpo,), generators = (compilations(home, role) for role in ("sft", "hpo", "generator"))
    assert generators
    assert {record["device"] for record in (sft, hpo, *generators)} == {DEVICE.type}
    assert sft["unique_graphs"] == 2, "the base model's pass, and the adapter's for all photos and stills"
    assert hpo["fxgraph_cache_hit"] == 2, "HPO's process finds SFT's forward and backward code in the node's cache"
    if ON_GPU:
        assert "GPU-hours on the" in output


@pytest.mark.skipif(not ON_GPU, reason="the demo in bfloat16 needs a GPU")
def test_the_demo_learns_and_serves_a_face_in_bfloat16(tmp_path):
    run = Run(str(tmp_path / "run"))
    arguments = ["--recipe", "demo", "--identities", "examples/demo.jsonl", "--out", run.location]
    arguments += ["--backbone.dtype=bfloat16", "--trainer.precision=bfloat16"]
    with nodes.alone(tmp_path, "--num-cpus=8", "--num-gpus=1") as head:
        submitted = job.submit(["python", "-m", "ray_jobs.customize", *arguments], head)
        assert submitted.returncode == 0, submitted.stdout[-4000:] + submitted.stderr[-2000:]
        settings = {"recipe": run.path("recipe.toml"), "adapters": run.location}
        with deployed(head, tmp_path / "head.log", tmp_path, "face-world", **settings) as endpoint:
            video, content = endpoint.generate(model="demo:ada", prompt="a person nods on the beach")

    for person in ("ada", "bruno"):
        rows = run.read_parts(f"evaluation/{person}", MetricRow)
        base, trained = ([row.face_sim_missing0 for row in rows if row.method == name] for name in ("base", "hpo"))
        assert sum(base) / len(base) < SAME_PERSON < sum(trained) / len(trained)
    assert video["lora_version"] == adapters.list_versions(run.location, "ada")[0].version
    assert decode_mp4(content)[0].shape == (13, 48, 48, 3)
