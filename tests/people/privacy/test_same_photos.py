"""Tests for reporting people who share photos, both before a run and when one of them is deleted.

An identity's `originals` are the hashes of its photos, with "" for a file that was not read. `fill` writes a finished
run, and the example person ada has five photos.
"""

from __future__ import annotations

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pyarrow.parquet as parquet
import pytest
from typer.testing import CliRunner

from magicid.cli import app
from magicid.people import contact_sheet
from magicid.people.privacy import same_photos
from magicid.runs.directory import identity_uri
from magicid.schema import Identity
from tests.evaluation.report.fake_run import fill

cli = CliRunner()
EXAMPLES = Path(__file__).parents[3] / "examples" / "identities"


def test_each_group_gets_one_warning() -> None:
    photos = {"ada": ["1", "2", "2"], "bob": ["1", "2"], "cy": ["3", "4"], "di": ["4", ""], "eve": ["5", ""]}
    assert same_photos.remarks(photos) == [
        "shared photos: ada and bob have 2 in common; check that each shows the right person",
        "shared photos: cy and di have 1 in common; check that each shows the right person",
    ]
    (warning,) = same_photos.remarks({f"p{number}": ["1"] for number in range(9)})
    assert warning.startswith("shared photos: p0, p1, p2, p3, p4 and 4 more have 1 in common")
    assert same_photos.remarks({}) == []


@pytest.mark.process_timing
def test_shared_photos_are_found_by_path_and_by_content(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # A worker process takes seconds to start. tests/cli/test_identities.py starts a real one.
    monkeypatch.setattr(contact_sheet, "ProcessPoolExecutor", lambda workers, *_: ThreadPoolExecutor(workers))
    people = tmp_path / "people.csv"
    people.write_text("id,photos\nada,1.png;2.png;3.png\nbob,1.png;2.png;3.png\n")
    output = cli.invoke(app, ["identities", str(people)], env={"COLUMNS": "200"}).output
    assert "ada and bob have 3 in common" in output
    for name in ("ada", "bob"):
        shutil.copytree(EXAMPLES / "ada", tmp_path / "people" / name)
    page = str(tmp_path / "people.html")
    output = cli.invoke(app, ["identities", "check", str(tmp_path / "people"), "--out", page, "--workers", "1"]).output
    assert "ada and bob have 5 in common" in output


def test_the_deletion_proof_names_people_who_share_the_photos(tmp_path: Path) -> None:
    run = fill(str(tmp_path / "run"), ("ada", "bruno", "cy"), takes=1)
    for name, originals in (("ada", ["a", "b", ""]), ("bruno", ["b", "c", ""]), ("cy", ["d", ""])):
        run.write(identity_uri(name), [replace(run.identity(name), originals=originals)], Identity)
    command = ["identities", "delete", "ada", "--run", run.location, "--yes", "--proof", str(tmp_path / "proof.json")]
    first = cli.invoke(app, command)
    assert first.exit_code == 1
    assert "1 photos of ada were given for bruno too" in first.output
    assert f"magicid identities delete bruno --run {run.location}" in first.output
    (run_proof,) = json.loads((tmp_path / "proof.json").read_text())["runs"]
    assert (run_proof["named_in"], run_proof["photos_kept_with"]) == ([], {"bruno": 1})
    assert cli.invoke(app, ["identities", "delete", "cy", "--run", run.location, "--yes"]).exit_code == 0


def test_tables_of_early_versions_report_no_shared_photos(tmp_path: Path) -> None:
    run = fill(str(tmp_path), ("ada", "bruno"), takes=1)
    for name in ("ada", "bruno"):
        table_path = run.path(identity_uri(name))
        parquet.write_table(parquet.read_table(table_path).drop_columns(["originals"]), table_path)
    assert same_photos.kept_with(run, "ada") == {}


@pytest.mark.parametrize(
    ("count", "names"), [(3, "0, 1 and 2"), (5, "0, 1, 2, 3 and 4"), (12, "0, 1, 2, 3, 4 and 7 more")]
)
def test_a_warning_names_up_to_five_people(count: int, names: str) -> None:
    (warning,) = same_photos.remarks({str(number): ["1"] for number in range(count)})
    assert warning.startswith(f"shared photos: {names} have")
