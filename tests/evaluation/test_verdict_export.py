"""Tests `magicid verdicts`, which exports each person's metrics and whether their adapter is ready for use.

`instant` runs the training job with stub models, and evaluates one clip whose face similarity is `likeness`. A clip is
verified from 0.545, so ada's first version is flagged and her second is ready.
"""

import csv
import json

import pytest
from typer.testing import CliRunner

from magicid.cli import app
from magicid.operations.deletion import sweep
from magicid.runs import ledger
from magicid.runs.directory import Run
from tests.ray_jobs import instant


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A run in which ada has two versions, bruno is deleted, and 60 people have failed."""
    folder = tmp_path_factory.mktemp("export")
    for revision, likeness in ((1, lambda _: 0.5), (2, lambda _: 0.75)):
        people = instant.manifest(folder, [instant.person("ada", training_revision=revision), instant.person("bruno")])
        instant.start(people, folder / "run", likeness=likeness)
    sweep.delete(str(folder / "run"), "bruno")
    writer = ledger.Ledger(Run(str(folder / "run")), 9, every_s=0)
    for number in range(60):
        writer.update(f"p{number}", owner="@team", state=ledger.FAILED, problem='=1+1, "no"\x1b[2J face')
    writer.close()
    return str(folder / "run")


def exported(*arguments):
    return CliRunner().invoke(app, ["verdicts", *arguments], catch_exceptions=False, color=True).output


def test_the_csv_has_everyone_and_keeps_text_as_text(run):
    ada, *failed = csv.DictReader(exported(run).splitlines())
    assert [ada[key] for key in ("identity", "state", "clips", "face_sim")] == ["ada", "ready", "1", "0.75"]
    cells = [(row["state"], row["codes"], row["owner"], row["face_sim"]) for row in failed]
    assert cells == [("failed", "training_failed", "'@team", "")] * 60
    assert failed[0]["problems"].startswith("""'=1+1, "no\"""")
    assert "\x1b" not in failed[0]["problems"]


def test_the_json_has_each_versions_own_verdict(run):
    ada = [entry for entry in json.loads(exported(run, "--json", "--all-versions")) if entry["identity"] == "ada"]
    values = [(entry["state"], entry["verified"], entry["served"], entry["metrics"]["face_sim"]) for entry in ada]
    assert values == [("flagged", 0, False, 0.5), ("ready", 1, True, 0.75)]


def test_a_folder_without_a_run_is_rejected(tmp_path):
    assert "is not a run directory" in " ".join(exported(str(tmp_path)).split())
