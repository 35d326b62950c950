"""Deletion finds the files of a person who enrolled over HTTP without listing the other people of the run.

Such people have ids that start with `enrolled-`. "Earlier versions" are releases of magicid that stored their tables,
and the `.partial` files of unfinished writes, among those of other people. `row(n)` builds the metrics of a clip with
the id `hpo-ann-<n>`.
"""

import dataclasses
import json
import os

import pytest

from magicid import storage
from magicid.evaluation import results
from magicid.operations.deletion import paths, sweep
from magicid.operations.deletion.traces import migrate_tables
from magicid.runs import layout
from magicid.runs.directory import Run, identity_uri, pairs_uri, rewards_uri
from magicid.schema import Identity, MetricRow, Pair
from tests.evaluation.metric_rows import row

NAME = "enrolled-" + "1" * 16
CLIP = "1" * 32


@pytest.fixture
def run(tmp_path):
    return Run(str(tmp_path))


def files_of(run, name):
    return [file for file in storage.list_relative(run.location) if name in file]


@pytest.mark.parametrize("remove", [sweep.delete, sweep.remove_metrics])
def test_metrics_of_this_and_of_earlier_versions_are_read_and_removed(run, remove):
    run.write(f"evaluation/{NAME}/part-1.parquet", [row("1")], MetricRow)
    run.append(f"evaluation/{NAME}", [row("2")], MetricRow, part="2")
    assert run.has(f"evaluation/_enrolled/{NAME}/part-2.parquet")
    assert layout.undeclared(files_of(run, NAME)) == []
    tables = [run.read_parts(table, MetricRow) for table in ("evaluation", f"evaluation/{NAME}")]
    for rows in (*tables, results.read([run.location])):
        assert sorted(each.clip_id for each in rows) == ["hpo-ann-1", "hpo-ann-2"]
    remove(run.location, NAME)
    assert files_of(run, NAME) == []


@pytest.mark.parametrize("max_lookups", [0, 100])
def test_results_that_a_user_copied_into_the_run_lose_the_persons_rows(run, monkeypatch, max_lookups):
    monkeypatch.setattr(paths, "_MAX_LOOKUPS", max_lookups)
    run.write(identity_uri("bruno"), [Identity("bruno", "", [])], Identity)
    run.append("evaluation/bruno", [row("1")], MetricRow)
    file = run.path("curve", "comparison", "clips.jsonl")
    lines = [json.dumps({"identity": name, "file": "a.mp4"}) + "\n" for name in (NAME, "bruno")]
    storage.write_bytes(file, "".join(lines).encode())
    assert paths._added_results(run) == ["curve/comparison"]
    sweep.delete(run.location, NAME)
    assert storage.read_bytes(file).decode() == lines[1]


def test_the_unfinished_writes_of_a_killed_process_are_removed(run, monkeypatch):
    with monkeypatch.context() as killed:
        killed.setattr(os, "replace", lambda *_: None)
        killed.setattr(os, "unlink", lambda *_: None)
        run.write(pairs_uri(NAME), [], Pair)
        run.write(rewards_uri(NAME), [], Pair)
        storage.write_json(run.path("queue", f"{NAME}.json"), {})
    assert len(files_of(run, NAME)) == 3
    sweep.delete(run.location, NAME)
    assert files_of(run, NAME) == []


@pytest.mark.parametrize("remove", [sweep.delete, sweep.remove_training_data])
def test_the_unfinished_tables_of_an_earlier_version_are_removed(run, remove):
    run.write(identity_uri(NAME), [Identity(NAME, "", [])], Identity)
    run.append(f"scored/{NAME}", [dataclasses.replace(row("1"), clip_id=CLIP)], MetricRow)
    other = "pairs/.bruno.parquet.1f3a.partial"
    for name in (f"pairs/.{NAME}.parquet.1f3a.partial", f"rewards/.{NAME}.parquet.1f3a.partial", other):
        storage.write_bytes(run.path(name), b"")
    remove(run.location, NAME)
    assert files_of(run, ".partial") == [other]


def test_a_migration_removes_the_unfinished_tables_that_deletions_no_longer_search_for(run):
    other = "pairs/.bruno.parquet.1f3a.partial"  # A worker may be writing it.
    for name in (f"rewards/.{NAME}.parquet.1f3a.partial", other):
        storage.write_bytes(run.path(name), b"")
    migrate_tables(run)
    assert files_of(run, ".partial") == [other]


def test_an_unfinished_table_stays_on_the_disk_of_its_folder_and_is_deleted(run, monkeypatch):
    migrate_tables(run)
    temporary_files = []
    with monkeypatch.context() as killed:
        killed.setattr(os, "replace", lambda source, _: temporary_files.append(source))
        run.write(pairs_uri(NAME), [], Pair)
    assert temporary_files[0].startswith(run.path("pairs") + "/")
    storage.write_bytes(temporary_files[0], b"half")
    sweep.delete(run.location, NAME)
    assert not os.path.exists(os.path.dirname(temporary_files[0]))
