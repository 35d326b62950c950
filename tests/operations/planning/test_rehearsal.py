"""Tests `magicid rehearse`, which measures a machine's speed and memory with random weights before any download.

Each part, such as a transformer pass or a step of the training stages SFT and HPO, gives one `Row`. The small models of
the recipes `face-world` and `demo` run at full size, while published models are reduced for a CPU.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from typer.testing import CliRunner

from magicid import recipe
from magicid.cli import app
from magicid.errors import StorageError
from magicid.operations.planning import costs, rehearsal
from magicid.operations.planning._rehearsal_parts import (
    _part_flops,
    describe_reduction,
    measure,
    other_models_bytes,
    shrink_for_cpu,
)
from magicid.operations.planning.rehearsal import Row
from magicid.operations.planning.sizes import sizes
from tests.fake_gpus import fake_gpus  # noqa: F401

# Packages that a machine need not have to measure its speed.
ABSENT = {"ray", "deepspeed", "insightface", "av", "onnx", "onnxruntime", "cv2", "fastapi", "openai", "c2pa"}
ROOT = Path(__file__).parents[3]


def assert_measured_at_full_size(row: Row) -> None:
    assert row.problem == ""
    assert row.ran == ""
    assert row.seconds == pytest.approx(row.measured_s)
    assert row.tflops > 0
    assert row.peak_gib > 0
    assert row.part == "vae" or row.attention


@pytest.mark.slow
@pytest.mark.parametrize("part", ["transformer", "vae", "sft"])  # The command runs HPO below.
def test_a_small_model_runs_at_full_size(part: str) -> None:
    assert_measured_at_full_size(measure(part, recipe.load("face-world")))


@pytest.mark.parametrize("name", ["hunyuan-paper", "wan-480p"])
def test_a_cpu_runs_a_block_of_each_kind_on_a_short_clip(name: str) -> None:
    settings = recipe.load(name)
    whole = costs.Costs(settings, sizes(settings))
    runs = shrink_for_cpu("hpo", whole)
    assert _part_flops("hpo", runs) < 3e12 < _part_flops("hpo", whole)
    assert runs.sizes.transformer["num_layers"] == 1
    assert "num_layers 1 of" in describe_reduction(runs, whole)
    assert "of 61 x" in describe_reduction(runs, whole)


def run_without(absent: set[str], folder: Path, *command: str) -> str:
    """Return a Python program's output when these packages are not installed."""
    for name in absent:
        (folder / f"{name}.py").write_text(f"raise ModuleNotFoundError('there is no {name} here', name={name!r})\n")
    places = os.pathsep.join([str(folder), str(ROOT)])
    environment = {**os.environ, "PYTHONPATH": places, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run([sys.executable, "-m", *command], cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_it_runs_without_ray_and_reward_models(tmp_path: Path) -> None:
    file = tmp_path / "rows.jsonl"
    command = ["magicid.cli", "rehearse", "--recipe", "face-world", "--part", "hpo", "--out", str(file)]
    assert "TFLOP/s" in run_without(ABSENT, tmp_path, *command)
    (row,) = rehearsal.read(file)
    assert row.part == "hpo"
    assert "stand-in" in row.warning
    assert_measured_at_full_size(row)


def test_the_copy_part_times_a_gigabyte() -> None:
    row = measure("copy", recipe.load("face-world"))
    assert row.copied_gb == pytest.approx(1.05, abs=0.01)
    assert row.seconds > 0


def test_running_out_of_memory_is_recorded_in_the_row(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*arguments: object) -> None:
        raise RuntimeError("CUDA out of memory. Tried to allocate 20 GiB\nmore")

    monkeypatch.setitem(measure.__globals__["_PARTS"], "sft", full)
    row = measure("sft", recipe.load("face-world"))
    assert row.problem == "out of memory: CUDA out of memory. Tried to allocate 20 GiB"


def test_measured_speeds_add_up_to_a_person() -> None:
    settings = recipe.load("hunyuan-480p")
    name = (settings.name, settings.content_sha256)
    rows = [Row(part, name, "a GPU", seconds=1.0, tflops=400.0) for part in ("transformer", "sft")]
    assert rehearsal.hours_of_a_person(settings, rows) is None
    whole = rehearsal.hours_of_a_person(settings, [*rows, Row("hpo", name, "a GPU", tflops=400.0)])
    slower = rehearsal.hours_of_a_person(settings, [*rows, Row("hpo", name, "a GPU", tflops=200.0)])
    assert whole is not None
    assert slower is not None
    assert whole < slower < 2 * whole


def test_the_measured_vae_and_mp4_times_count_for_a_person_and_a_video() -> None:
    settings = recipe.load("wan-480p")
    name = (settings.name, settings.content_sha256)
    rows = [Row(part, name, "a GPU", seconds=2.0, tflops=400.0) for part in ("transformer", "vae", "sft", "hpo")]
    rows.append(mp4 := replace(measure("mp4", recipe.load("face-world")), recipe=name))
    video = rehearsal.served_videos(settings, rows)["fast"]
    assert (video.transformer, video.mp4) == (4 * 2.0, mp4.measured_s)
    assert 1.0 < video.decoding < 2.0, "the part also encodes"
    for row in (rows[1], mp4):
        slower = [*rows, replace(row, seconds=60.0)]
        assert rehearsal.hours_of_a_person(settings, slower) > rehearsal.hours_of_a_person(settings, rows) + 1 / 60


@pytest.mark.slow
def test_the_hpo_step_differentiates_the_recipes_recogniser() -> None:
    from magicid.rewards.recogniser import Recogniser

    with mock.patch.object(Recogniser, "embed_crops", autospec=True, side_effect=Recogniser.embed_crops) as embed:
        row = measure("hpo", recipe.load("demo"))
    assert (row.problem, row.warning) == ("", "")
    assert embed.call_args.args[1].requires_grad


@pytest.mark.parametrize(("device", "title"), [("NVIDIA A100-SXM4-80GB", "A100"), ("NVIDIA H800",) * 2])
def test_the_plan_uses_the_measurements_of_its_settings_and_gpu(fake_gpus, tmp_path, monkeypatch, device, title):  # noqa: F811
    # The linter takes the imported fixture `fake_gpus` for a redefinition.
    def planned(*options: str) -> dict:
        return json.loads(CliRunner().invoke(app, ["plan", "--recipe", "wan-480p", "--json", *options]).output)

    monkeypatch.chdir(tmp_path)
    fake_gpus(f"{device}, 81559, 9.0")
    name = ("wan-480p", recipe.load("wan-480p").content_sha256)
    for part, tflops in (("transformer", 200.0), ("sft", 30.0)):
        rehearsal.keep(Row(part, name, device, seconds=5.0, tflops=tflops), Path("rehearsal.jsonl"))
    found = planned()
    assert (found["gpu"]["name"], found["measured"]) == (title, ["transformer", "sft"])
    speeds = {stage["name"]: stage["flops"] / stage["gpu_hours"] / 3600e12 for stage in found["stages"]}
    assert (speeds["SFT"], speeds["HPO"]) == pytest.approx((30, 200), rel=0.01)
    assert found["served_videos"][0]["transformer"] == 100 * 5.0
    for other in map(planned, ("--gpu=h100", "--share=0.3", "--sampling.height=320")):
        assert (other["gpu"]["name"], other["measured"]) == ("H100", [])


def test_bad_input_is_rejected_at_once(tmp_path: Path) -> None:
    said = CliRunner().invoke(app, ["rehearse", "--part", "dance"])
    assert said.exit_code == 2
    assert "transformer, vae, sft, hpo" in said.output
    (tmp_path / "notes.txt").write_text("not a row\n")
    with pytest.raises(StorageError, match="holds no rows"):
        rehearsal.prepare(tmp_path / "notes.txt")


@pytest.mark.parametrize(
    ("name", "mib", "part", "gib"),
    [
        ("wan-trial", 24564, "vae", 2.7),  # the transformer
        ("wan-trial", 81559, "vae", 2.7 + 10.6 + 15.5),  # also the text encoder and the prompt scorer
        ("wan22-480p", 81559, "transformer", 26.6 + 10.6 + 0.5),  # the second expert, the text encoder and the VAE
        ("wan-trial", 24564, "sft", 0.5 + 0.25),  # the VAE and the face recogniser
    ],
)
def test_a_part_counts_the_other_models_of_the_jobs_process(fake_gpus, name, mib, part, gib) -> None:  # noqa: F811
    fake_gpus(f"NVIDIA GPU, {mib}, 9.0")
    settings = rehearsal.fit_to_local_gpu(recipe.load(name)).recipe
    held = other_models_bytes(part, costs.Costs(settings, sizes(settings)))
    assert held / 2**30 == pytest.approx(gib, rel=0.06)
