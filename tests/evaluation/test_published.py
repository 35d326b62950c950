"""Tables, figures and user studies count every person's published adapter, and name those who have none."""

from __future__ import annotations

import numpy as np
import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.evaluation import _published, document, figures, headline, intervals, results
from magicid.evaluation.user_study import build as study
from magicid.operations.sft_reuse import remove_hpo_results
from magicid.runs import ledger
from magicid.schema import MetricRow
from tests.evaluation.published_runs import clips_of, new_run, publish, record


def hpo_means(rows):
    final = results.last_by_method(rows)
    return {key[1]: round(results.estimate(own, "face_sim").mean, 3) for key, own in final.items() if key[0] == "hpo"}


@pytest.fixture
def run(tmp_path):
    run = new_run(tmp_path / "a")
    publish(run, "ada", 0.8)
    publish(run, "bo", 0.5, step=125)
    return run


def test_every_table_figure_and_study_counts_an_earlier_checkpoint(run):
    rows = results.read([run.location])
    assert "| HPO | 125 to 200 | 12 | 0.650 [" in document.to_markdown(rows)
    content = document.to_json(rows)
    assert [each["clips"] for key in ("methods", "final") for each in content[key] if each["method"] == "hpo"] == [
        12,
        12,
    ]
    assert [(step, face.people) for step, face, _ in figures.curve(rows, "hpo", "dynamic_magnitude")] == [(200, 2)]
    assert [each.identity.people for each in headline.compare_with_baselines(rows)] == [2]
    assert {each.identity_id for each in study.comparisons(run.location, ["sft", "hpo"])} == {"ada", "bo"}


def test_a_later_checkpoint_of_the_curve_does_not_replace_the_published_one(run):
    run.append("curve/bo", clips_of("bo", "hpo", 200, 0.2, "c" * 64), MetricRow)
    for rows in (results.read([run.location]), _published.read([run.location]).rows):
        assert hpo_means(rows) == {"": 0.65}
        assert figures.curve(rows, "hpo", "dynamic_magnitude")[-1][1].mean == pytest.approx(0.5)


def test_a_published_sft_adapter_counts_and_a_failed_person_is_named(run):
    publish(run, "cem", 0.2, step=50, method="sft")
    record(run, "dee", state=ledger.FAILED, problem="<b>.png has no face")
    counted = _published.read([run.location])
    assert hpo_means(counted.rows) == {"": 0.5}
    text = document.to_markdown(counted.rows, notes=counted.notes)
    assert "\n- a: dee is not counted (failed: \\<b\\>.png has no face).\n" in text
    assert "published the SFT adapter of cem" in text
    assert study._comparisons_and_notes(run.location, ["base", "hpo"], [])[1] == counted.notes


def test_a_person_counts_once_during_and_after_a_retraining(run):
    remove_hpo_results(run, "ada")
    assert hpo_means(_published.read([run.location]).rows) == {"": 0.65}
    publish(run, "ada", 0.6, step=60)
    counted = _published.read([run.location])
    assert hpo_means(counted.rows) == {"": 0.55}
    assert "newest measured version of ada" in counted.notes[0]


def test_two_runs_are_kept_apart_and_paired(run, tmp_path):
    other = new_run(tmp_path / "b")
    publish(other, "ada", 0.883)
    publish(other, "bo", 0.583)
    for first, second, baseline in (("", "", ""), ("=z", "=b", "z")):
        rows = _published.read([run.location + first, other.location + second]).rows
        assert hpo_means(rows) == {baseline: 0.65, "b": 0.733}
        assert "| HPO, b | 200 | 12 | 0.083 [0.083, 0.083] |" in document.to_markdown(rows)
    _, figure = next(figures._figures(rows))
    assert {"HPO, b", "HPO, z"} <= set(figure.axes[0].get_legend_handles_labels()[1])
    first_set = study.comparisons(run.location, ["hpo", "b"], [other.location])[0]
    assert first_set.clips == {"hpo": run.path("personal/ada/clip.mp4"), "b": other.path("personal/ada/clip.mp4")}
    with pytest.raises(StorageError, match="hpo has several clips of ada"):
        study.comparisons(run.location, ["base", "hpo"], [f"{other.location}=hpo"])


def test_after_an_early_stop_everyone_counts_with_the_same_clips(run):
    publish(run, "cem", 0.9, clips=4)
    counted = _published.read([run.location])
    assert {row.seed for row in counted.rows} == {0, 1, 2, 3}
    assert counted.notes == [_published.STOP_NOTE]


def test_the_bootstrap_of_many_people_has_the_width_of_their_standard_error():
    values = np.random.default_rng(0).normal(size=500)
    found = intervals.hierarchical(values, range(500))
    assert found.high - found.low == pytest.approx(2 * 1.96 * values.std() / 500**0.5, rel=0.08)


def test_a_run_without_its_evaluation_folder_counts_the_rows_that_its_versions_keep(run):
    remove_hpo_results(run, "ada")
    storage.remove(run.path("evaluation"))
    counted = _published.read([run.location])
    assert (hpo_means(counted.rows), counted.notes) == ({"": 0.8}, ["a: bo is not counted (not measured)."])
    storage.remove(run.path("adapters", "ada"))
    with pytest.raises(StorageError, match="holds no results"):
        _published.read([run.location])
