"""The size of a finished person at the published shapes, and how many people fit a disk."""

import io
import re
from dataclasses import replace
from types import SimpleNamespace

import pytest
from rich.console import Console

from magicid import recipe
from magicid.operations.planning import plan
from magicid.operations.planning._disk_room import disk_room
from magicid.operations.planning._storage import run_bytes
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


def test_each_person_in_training_needs_room_for_checkpoints(tmp_path, monkeypatch):
    def fitting(free_gb, at_once):
        set_free(monkeypatch, free_gb * 1e9)
        return int(re.search(r"about (\d+) pe", disk_room(WAN, str(tmp_path), at_once).problem)[1])

    assert [fitting(free_gb, 4) for free_gb in (1.2, 4, 5)] == [0, 0, 1]
    assert fitting(100, 4) - fitting(100, 8) in (10, 11, 12), "four people's 3.1 GB would hold that many finished ones"
    assert fitting(213, 4) - fitting(100, 4) == pytest.approx(100, abs=3), "each further person keeps 1.13 GB"


def test_a_bucket_has_no_limit():
    assert disk_room(WAN, "memory://run", 4) is None


@pytest.mark.parametrize(("free", "level"), [(1.2e9, "warning"), (1e12, "ok")])
def test_the_check_says_how_many_people_fit(tmp_path, monkeypatch, free, level):
    set_free(monkeypatch, free)
    output = magicid("check", "--recipe", "wan-480p", "--out", tmp_path, "--gpu-gib", 80, code=None)
    people = "0" if level == "warning" else "8.."
    assert re.search(rf"{level} disk space: .+ has .* free, enough for about {people} people", " ".join(output.split()))


def test_a_starting_job_warns_if_fewer_people_fit_than_wait(tmp_path, monkeypatch):
    set_free(monkeypatch, 5e9)
    log = io.StringIO()

    def drive(driver):
        customize.disk_room = lambda _, *arguments: disk_room(WAN, *arguments)  # `start` restores it.
        customize._drive(replace(driver, display=Display(Console(file=log, width=400))))

    outcome = start(manifest(tmp_path, [person("ada"), person("bo")]), tmp_path / "run", drive=drive)
    assert "has 5.0 GB free, enough for about 1 person of 2" in log.getvalue()
    assert "magicid prune" in log.getvalue()
    assert outcome.states() == {"ada": "done", "bo": "done"}
