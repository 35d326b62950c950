"""An adapter version keeps its evaluation's rows, clips and verdict until it is deleted.

`evaluation/<id>/` holds only the latest training's rows, so each version gets a copy before they are removed. Here, a
version has six rows: two clips each of the base model, the intermediate SFT adapter and the version itself.
"""

import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from magicid import adapters, storage
from magicid.adapters import revisions
from magicid.evaluation import verified
from magicid.evaluation.verdict import Assessor
from magicid.operations import sft_reuse
from magicid.operations.deletion import sweep
from magicid.runs import ledger
from magicid.runs.directory import Run, clip_file
from magicid.schema import MetricRow, Rejected
from ray_jobs.clips.rows import keep
from tests.ray_jobs import instant


def keep_with_videos(run, clips):
    for clip in clips:
        storage.write_bytes(run.path(clip_file(clip, ".mp4")), clip.clip_id.encode())
    return keep(run, [replace(c, metrics=replace(c.metrics, video_uri=clip_file(c, ".mp4"))) for c in clips])


def train(run, similarity, **columns):
    """Run the job with stubs that give every clip this face similarity, and return ada's new version."""
    out = Path(run.location)
    people = instant.manifest(out.parent, [instant.person("ada", **columns)])
    with patch.object(instant, "keep", keep_with_videos):
        outcome = instant.start(people, out, instant.settings(evaluation__clips=2), likeness=lambda _: similarity)
    return outcome.records["ada"].adapter


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("first-version")
    for name in ("x.png", "y.png"):
        (folder / name).write_text(name)
    train(Run(str(folder / "run")), 0.8)
    return folder


@pytest.fixture
def run(trained, tmp_path):
    return Run(str(shutil.copytree(trained, tmp_path, dirs_exist_ok=True) / "run"))


@pytest.fixture
def first(run):
    return adapters.served_version(run.location, "ada")


def verdict(run, version):
    return replace(Assessor(run, ledger.read(run)).assess("ada", version), clip_uri=None)


def own_rows(run, version):
    """Return the evaluation's rows of the version itself, without those of the base model and SFT."""
    return verified.of_version(verified.read_held_out(run, "ada", version), version)


def files_of(run, rows):
    return [name for name in storage.list_relative(run.location) if any(row.clip_id in name for row in rows)]


def change_rows(run, change):
    rows = run.read_parts("evaluation/ada", MetricRow)
    storage.remove(run.path("evaluation/ada"))
    run.append("evaluation/ada", filter(None, map(change, rows)), MetricRow)


@pytest.mark.parametrize("columns", [{}, {"recipe.hpo.beta": 300}, {"recipe.sft.steps": 61}, {"photos": ["y.png"]}])
def test_a_version_keeps_its_measurements_until_it_is_deleted(run, first, columns):
    before = verdict(run, first.version)
    second = train(run, 0.9, training_revision=2, **columns)
    assert verdict(run, first.version) == before
    assert [row.face_sim for row in verified.read_held_out(run, "ada", first.version)] == [0.8] * 6
    old = own_rows(run, first.version)
    new = own_rows(run, second)
    assert [row.face_sim for row in old + new] == [0.8, 0.8, 0.9, 0.9]
    assert all(storage.read_bytes(run.path(row.video_uri)).decode() == row.clip_id for row in old)

    adapters.delete(run.location, "ada", first.version)
    assert (own_rows(run, first.version), files_of(run, old), own_rows(run, second)) == ([], [], new)
    adapters.delete(run.location, "ada")
    assert (own_rows(run, second), files_of(run, new)) == ([], [])


def test_deleting_the_person_removes_the_copies(run, first):
    sweep.remove_training_data(run.location, "ada")
    assert len(files_of(run, rows := own_rows(run, first.version))) == 2
    sweep.delete(run.location, "ada")
    assert (own_rows(run, first.version), files_of(run, rows)) == ([], [])


def test_an_interrupted_removal_does_not_replace_the_copy(run, first):
    remaining = own_rows(run, first.version)[:1]
    sweep.remove_metrics(run.location, "ada")
    run.append("evaluation/ada", remaining, MetricRow)
    assert len(own_rows(run, first.version)) == 2
    sweep.remove_metrics(run.location, "ada")
    assert len(own_rows(run, first.version)) == 2


def test_an_unfinished_evaluation_gives_no_verdict(run, first):
    adapters.add_metrics(first, {})
    change_rows(run, lambda row: row if row.seed % 2 else None)
    sft_reuse.remove_hpo_results(run, "ada")
    assert own_rows(run, first.version) == []


def test_a_damaged_table_blocks_neither_a_training_nor_a_deletion(run, first):
    storage.write_bytes(run.path("evaluation/ada/broken.parquet"), b"broken")
    sweep.remove_metrics(run.location, "ada")
    storage.write_bytes(f"{first.location}/held-out.parquet", b"broken")
    assert adapters.delete(run.location, "ada") == [first.version]


def test_a_version_of_an_early_release_keeps_its_rows_and_warnings(run, first):
    change_rows(run, lambda row: replace(row, adapter_sha256=""))
    manifest = adapters.read_manifest(first.location)
    del manifest["warnings"]
    storage.write_json(f"{first.location}/manifest.json", manifest)
    revisions.write(run, "ada", revisions.Revision())
    run.write("rejected.parquet", [Rejected("adapter", "ada", "it hardly moves", "train again")], Rejected)
    before = verdict(run, first.version)
    train(run, 0.9, training_revision=2, **{"recipe.hpo.beta": 300})
    assert verdict(run, first.version) == before
    assert (before.verified.clips, before.problems[0].problem) == (2, "it hardly moves")
