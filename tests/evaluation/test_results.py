"""Tests for reading, writing, grouping and comparing metric rows.

`row(clip, person="ann", method="hpo", face=0.5)` builds one evaluation clip's metrics. `face` is its face similarity,
and the clip's number decides its prompt and seed.
"""

from __future__ import annotations

import dataclasses

import pytest

from magicid.errors import StorageError
from magicid.evaluation import results
from magicid.evaluation.intervals import ratio
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from tests.evaluation.metric_rows import row


@pytest.mark.parametrize("name", ["rows.parquet", "rows.jsonl"])
def test_rows_survive_a_round_trip(tmp_path, name) -> None:
    rows = [row("1", video_features=[1.5, 2.0], setting="beta=50", step=300), row("2", face=None, error="no face")]
    results.write(str(tmp_path / name), rows)
    assert results.read([str(tmp_path / name)]) == rows


def test_runs_files_and_folders_are_read_together(tmp_path) -> None:
    Run(str(tmp_path / "run")).append("evaluation/ann", [row("1"), row("2", method="validation")], MetricRow)
    results.write(str(tmp_path / "other" / "a.jsonl"), [row("1", method="ConsisID"), row("1", face=0.7)])
    result = results.read([str(tmp_path / "run"), str(tmp_path / "other")])
    assert [(r.method, r.face_sim) for r in result] == [("hpo", 0.7), ("ConsisID", 0.5)]  # The last duplicate wins.
    with pytest.raises(StorageError, match="holds no results"):
        results.read([str(tmp_path / "nothing")])
    (tmp_path / "bad.jsonl").write_text('{"face_sim": 1}\n')
    with pytest.raises(StorageError, match="holds no metric rows"):
        results.read([str(tmp_path / "bad.jsonl")])


def test_a_location_name_distinguishes_methods_of_different_runs(tmp_path) -> None:
    results.write(str(tmp_path / "a=b" / "x.jsonl"), [row("1", setting="beta=50"), row("2", method="base")])
    results.write(str(tmp_path / "y.jsonl"), [row("1")])
    result = results.read([f"{tmp_path}/a=b/x.jsonl=v1.2", f"{tmp_path}/y.jsonl", f"{tmp_path}/a=b"])
    assert [(r.method, r.setting) for r in result] == [
        ("hpo", "v1.2, beta=50"),
        ("base", ""),
        ("hpo", ""),
        ("hpo", "beta=50"),
    ]


def test_groups_have_means_intervals_and_nulls() -> None:
    rows = [row("1", face=0.2), row("2", face=0.4), row("1", "bob", face=0.9), row("3", face=None)]
    rows += [row("1", method="sft", face=0.1, step=60)]
    result = {(e.group, e.measure): e for e in results.estimates(rows, ["face_sim"], ["method", "step"])}
    hpo = result[("hpo", 0), "face_sim"].interval
    sft = result[("sft", 60), "face_sim"]
    assert hpo.mean == pytest.approx((0.3 + 0.9) / 2)
    assert (hpo.clips, hpo.people) == (3, 2)
    assert result[("hpo", 0), "face_sim"].nulls == 1
    assert (sft.interval.mean, sft.interval.low) == (0.1, None)


def test_a_clip_without_a_face_is_not_verified() -> None:
    rows = [row("1", face=0.7), row("2", face=None), row("3", face=0.5), row("4", face=0.56)]
    assert results.share_above(rows, "face_sim", 0.55).mean == 0.5


def test_methods_are_compared_on_the_same_prompt_and_seed() -> None:
    first = [
        row(str(i), p, face=None, dynamic_magnitude=1.3 * i, train_seed=s)
        for i in range(1, 9)
        for p in ("a", "b")
        for s in (0, 1)
    ]
    base = [row(str(i), p, method="base", dynamic_magnitude=float(i)) for i in range(1, 12) for p in ("a", "b")]
    result = results.compare(first, base, "dynamic_magnitude", ratio)
    assert (result.mean, result.low, result.high) == (pytest.approx(1.3), pytest.approx(1.3), pytest.approx(1.3))
    assert (result.clips, result.people, result.seeds) == (32, 2, 2)
    assert results.compare(first, base, "face_sim") is None
    trained = [dataclasses.replace(r, method="sft", step=60, train_seed=1) for r in base]
    same_seed = results.compare(first, trained, "dynamic_magnitude", ratio)
    assert same_seed is not None
    assert (same_seed.seeds, same_seed.clips) == (1, result.clips // 2), (
        "only runs with the same training seed are paired"
    )
    single_run = results.compare([r for r in first if r.train_seed == 0], trained, "dynamic_magnitude", ratio)
    assert single_run is not None
    assert single_run.clips == 16, "single training runs are paired even if their seeds differ"
    assert results.compare([dataclasses.replace(r, prompt="other") for r in first], base, "dynamic_magnitude") is None


def test_rows_of_an_older_model_revision_are_dropped_once_they_are_regenerated(tmp_path) -> None:
    run = Run(str(tmp_path))
    finished = row("1", "bob")
    old = row("1", "ann")
    new = dataclasses.replace(old, clip_id="sampled again", model_revision=1)
    external = row("2", "ann", method="other", base_sha256="another model")
    run.append("evaluation/bob", [finished], MetricRow)
    run.append("evaluation/ann", [old, external, new], MetricRow)
    assert sorted(results.read([run.location]), key=repr) == sorted([finished, external, new], key=repr)
