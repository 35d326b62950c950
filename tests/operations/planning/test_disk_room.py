"""The size of a finished person at the published shapes, and how many people fit a disk."""

import io
import json
import re
from dataclasses import replace
from types import SimpleNamespace

import pytest
from rich.console import Console

from magicid import recipe
from magicid.operations.planning import plan
from magicid.operations.planning._disk_room import disk_room
from magicid.operations.planning._storage import peak_bytes, run_bytes
from ray_jobs import customize
from ray_jobs.monitoring.progress import Display
from tests.commands import magicid
from tests.ray_jobs.instant import manifest, person, start

WAN = recipe.load("wan-480p")


def first_people_bytes(settings):
    """The first people are the largest, because their SFT adapters are evaluated too."""
    planned = plan.plan(settings)
    return run_bytes(planned, 2) - run_bytes(planned, 1)


def set_free(monkeypatch, size):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=int(size)))


@pytest.mark.parametrize(("name", "limit", "with_all_files"), [("wan-480p", 1.25, 5.7), ("wan22-480p", 1.85, 9.9)])
def test_a_finished_persons_size(name, limit, with_all_files):
    assert 0.9 * limit < first_people_bytes(recipe.load(name)) / 1e9 <= limit
    kept = recipe.load(name, {"trainer.keep_files": True})
    assert first_people_bytes(kept) / 1e9 == pytest.approx(with_all_files, abs=0.1)


def fitting(text):
    return int(re.search(r"about ([\d,]+) pe", " ".join(text.split()))[1].replace(",", ""))


def test_each_person_on_a_gpu_needs_room_for_checkpoints(tmp_path, monkeypatch):
    def people(free_gb, gpus):
        set_free(monkeypatch, free_gb * 1e9)
        return fitting(disk_room(WAN, str(tmp_path), gpus).problem)

    assert [people(free_gb, 4) for free_gb in (1.2, 4, 5)] == [0, 0, 1]
    assert people(100, 1) - people(100, 4) in (7, 8), "three people's 2.8 GB would hold that many finished ones"
    assert people(213, 4) - people(100, 4) == pytest.approx(100, abs=3), "each further person keeps 1.13 GB"


def test_the_peak_counts_two_large_waves_and_a_second_tenants_two_ordinary_ones():
    planned = plan.plan(WAN)
    adapters = (peak_bytes(planned, 5000, 64) - run_bytes(planned, 5000)) / 306.7e6
    # A GPU's person has three checkpoints of three adapters each. Everyone in a wave has one of HPO's snapshots.
    assert adapters == pytest.approx(64 * 9 + 2 * 256 + 2 * 64, abs=1)


def test_plan_check_and_a_starting_job_agree_on_the_disk_for_500_people(tmp_path, monkeypatch):
    options = ("--recipe", "wan-480p", "--gpus", 64)
    sizes = json.loads(magicid("plan", *options, "--people", 500, "--json"))["budget"]["storage_bytes"]
    assert sizes["run"] < sizes["peak"] <= 1.05e12
    assert f"peaks at {sizes['peak'] / 1e9:.1f} GB" in " ".join(magicid("plan", *options, "--people", 500).split())
    set_free(monkeypatch, sizes["peak"] + 1000)
    assert fitting(magicid("check", *options, "--out", tmp_path, "--gpu-gib", 80, code=None)) == 500
    assert fitting(output_of_a_starting_job(tmp_path, gpus=64)) == 500


def test_a_recipe_for_cpus_names_no_gpu(tmp_path):
    assert "GPU" not in disk_room(recipe.load("demo"), str(tmp_path), 0).problem.removeprefix(str(tmp_path))


def test_a_bucket_has_no_limit():
    assert disk_room(WAN, "memory://run", 4) is None


@pytest.mark.parametrize(("free", "level"), [(1.2e9, "warning"), (1e12, "ok")])
def test_the_check_says_how_many_people_fit(tmp_path, monkeypatch, free, level):
    set_free(monkeypatch, free)
    output = magicid("check", "--recipe", "wan-480p", "--out", tmp_path, "--gpu-gib", 80, code=None)
    people = "0" if level == "warning" else "8.."
    assert re.search(rf"{level} disk space: .+ has .* free, enough for about {people} people", " ".join(output.split()))


def output_of_a_starting_job(folder, gpus=0):
    log = io.StringIO()

    def drive(driver):
        customize.disk_room = lambda _, *arguments: disk_room(WAN, *arguments)  # `start` restores it.
        customize._drive(replace(driver, display=Display(Console(file=log, width=400))))

    outcome = start(manifest(folder, [person("ada"), person("bo")]), folder / "run", drive=drive, gpus=gpus)
    assert outcome.states() == {"ada": "done", "bo": "done"}
    return log.getvalue()


def test_a_starting_job_warns_if_fewer_people_fit_than_wait(tmp_path, monkeypatch):
    set_free(monkeypatch, 5e9)
    output = output_of_a_starting_job(tmp_path)
    assert "has 5.0 GB free, enough for about 1 person of 2 on 1 GPU" in output
    assert "magicid prune" in output
