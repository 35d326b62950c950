"""The text of `magicid plan` is one short answer about the right GPU."""

import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import recipe as recipes
from magicid.cli import app
from magicid.operations.planning import plan, rehearsal

RTX_4090 = "NVIDIA GeForce RTX 4090, 24564, 8.9, 1200"
ROOT = Path(__file__).parents[3]


def planned(*options, recipe="wan-480p"):
    result = CliRunner().invoke(app, ["plan", "--recipe", recipe, *options])
    assert result.exit_code == 0, result.output
    return json.loads(result.output) if "--json" in options else result.output


@pytest.mark.parametrize("host_gib", [15.5, 31.2, 62.6])
@pytest.mark.parametrize("recipe", ["wan22-5b", "wan-480p", "wan22-480p"])
def test_the_answer_fits_one_screen_and_its_first_line_holds(install, monkeypatch, recipe, host_gib):
    install(RTX_4090, host_gib=host_gib, busy_gib=0.6 * host_gib)
    monkeypatch.setattr("magicid.utils._process_limits.is_wsl", lambda: True)
    output = planned("--price=0.4", recipe=recipe)
    lines = output.splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    if host_gib > (20 if recipe == "wan22-5b" else 60):
        assert lines[0].startswith("The job fits this machine's RTX 4090 with ")
        assert "\nwarning: host memory" in output
    else:
        assert lines[0] == "The job does not fit this machine's RTX 4090."
        assert ".wslconfig" in output


def test_only_the_text_defaults_to_this_machines_gpu(install):
    install(RTX_4090, host_gib=15.5)
    assert planned("--json")["gpu"]["name"] == "H100"
    assert planned("--gpu=h100").startswith("The job fits the H100.\nThe endpoint fits.\n\n")
    assert not planned("--json", "--gpu=rtx4090", recipe="wan22-5b")["budget"]["fits"]


def test_an_unlisted_gpu_gets_no_invented_time(install):
    install("NVIDIA A40, 46068, 8.6", host_gib=125)
    output = planned("--details")
    assert output.startswith("The job fits this machine's NVIDIA A40.")
    assert "magicid rehearse" in output
    assert "hours" not in output


@pytest.mark.parametrize(("recipe", "gpus"), [("wan-480p", 1), ("hunyuan-480p", 1), ("wan-480p", 64)])
def test_each_option_saves_what_the_answer_promises(recipe, gpus):
    options = ("--gpu=h100", f"--gpus={gpus}")
    last_lines = "\n".join(planned(*options, recipe=recipe).splitlines()[-4:])
    promises = re.findall(r"(--\S+) saves (\d+)% of the GPU-hours.\n    \w", last_lines)
    assert len(promises) == 2
    before = planned(*options, "--json", recipe=recipe)["budget"]["gpu_hours"]
    for option, percent in promises:
        after = planned(*options, option, "--json", recipe=recipe)["budget"]["gpu_hours"]
        assert 100 * (1 - after / before) == pytest.approx(int(percent), abs=0.5)


@pytest.mark.parametrize("workers", [1, 2])
def test_the_jobs_opening_line_has_the_gpu_hours_of_the_answer(workers):
    output = planned("--gpu=h100", f"--gpus={workers}", f"--resources.workers_per_slot={workers}")
    hours = re.search(r"GPU-hours +(\S+)", output)[1]
    settings = recipes.load("wan-480p", {"resources.workers_per_slot": workers})
    assert f" {hours} GPU-hours on the H100" in plan.sentence(plan.of_run(settings))


def rehearsed(monkeypatch, device):
    def measure(part, settings):
        return rehearsal.Row(part, (settings.name, settings.content_sha256), device, seconds=5.0, tflops=90.0)

    monkeypatch.setattr(
        rehearsal, "rehearse_parts", lambda parts, settings: [measure(part, settings) for part in parts]
    )
    return (
        CliRunner()
        .invoke(app, ["rehearse", "--recipe=wan-480p", "--part=transformer", "--part=sft", "--part=hpo"])
        .output
    )


def test_a_rehearsal_has_the_gpu_hours_of_the_answer(install, monkeypatch):
    install(RTX_4090, host_gib=62.6)
    output = rehearsed(monkeypatch, "NVIDIA GeForce RTX 4090")
    hours = re.search(r"GPU-hours +(\S+)", planned())[1]
    assert f" {hours} GPU-hours on the RTX 4090" in output


def test_a_rehearsal_on_a_cpu_says_what_its_hours_leave_out(install, monkeypatch):
    install(host_gib=62.6)
    assert "hours per person, without loading and scoring" in rehearsed(monkeypatch, "CPU, 2 threads")


def test_the_manual_has_the_figures_of_the_answer():
    page = (ROOT / "docs/benchmarks.md").read_text()
    assert planned("--gpu=h100", "--people=500", "--gpus=64", "--price=3.49") in page
    minutes = re.search(r"First adapter +(\d+) minutes", planned("--gpu=h100"))[1]
    assert f"| Nodes with up to eight GPUs | {minutes} |" in page
