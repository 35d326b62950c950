"""Tables, figures and user studies count every person's published adapter, and name those who have none.

People's published adapters can come from different HPO steps. `publish` stores one with six evaluated clips, whose mean
face similarity is `likeness`. An expected mean, such as 0.65, is the average of those values over the people.
"""

from __future__ import annotations

import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.evaluation import _published, document, figures, headline, results
from magicid.evaluation.user_study import build as study
from magicid.operations.sft_reuse import remove_hpo_results
from magicid.runs import ledger
from magicid.schema import MetricRow
from tests.evaluation.published_runs import clips_of, new_run, publish, record


def hpo_means(rows):
    """Return the published adapters' mean face similarity by the run's label, which is "" for the first run."""
    final = results.last_by_method(rows)
    return {key[1]: round(results.estimate(own, "face_sim").mean, 3) for key, own in final.items() if key[0] == "hpo"}


@pytest.fixture
def run(tmp_path):
    run = new_run(tmp_path / "a")
    publish(run, "ada", likeness=0.8, step=200)
    publish(run, "bo", likeness=0.5, step=125)
    return run


def test_tables_include_adapters_from_different_steps(run):
    rows = results.read([run.location])
    assert "| HPO | 125 to 200 | 12 | 0.650 [" in document.to_markdown(rows)
    content = document.to_json(rows)
    for table in ("methods", "final"):
        assert [row["clips"] for row in content[table] if row["method"] == "hpo"] == [12]


def test_curves_include_adapters_from_different_steps(run):
    rows = results.read([run.location])
    assert [(step, face.people) for step, face, _ in figures.curve(rows, "hpo", "dynamic_magnitude")] == [(200, 2)]
    assert [each.identity.people for each in headline.compare_with_baselines(rows)] == [2]


def test_a_user_study_includes_adapters_from_different_steps(run):
    assert {each.identity_id for each in study.comparisons(run.location, ["sft", "hpo"])} == {"ada", "bo"}


def test_a_later_checkpoint_of_the_curve_does_not_replace_the_published_one(run):
    run.append("curve/bo", clips_of("bo", "hpo", step=200, likeness=0.2, sha256="c" * 64), MetricRow)
    for rows in (results.read([run.location]), _published.read([run.location]).rows):
        assert hpo_means(rows) == {"": 0.65}
        _, likeness_at_step_200, _ = figures.curve(rows, "hpo", "dynamic_magnitude")[-1]
        assert likeness_at_step_200.mean == pytest.approx((0.8 + 0.2) / 2)


def test_a_published_sft_adapter_counts_as_the_persons_result(run):
    publish(run, "cem", likeness=0.2, step=50, method="sft")
    counted = _published.read([run.location])
    assert hpo_means(counted.rows) == {"": 0.5}
    assert "published the SFT adapter of cem" in document.to_markdown(counted.rows, notes=counted.notes)
    assert study._comparisons_and_notes(run.location, ["base", "hpo"], [])[1] == counted.notes


def test_a_failed_person_is_named_in_an_escaped_note(run):
    record(run, "dee", state=ledger.FAILED, problem="<b>.png has no face")
    counted = _published.read([run.location])
    assert hpo_means(counted.rows) == {"": 0.65}
    text = document.to_markdown(counted.rows, notes=counted.notes)
    assert "\n- a: dee is not counted (failed: \\<b\\>.png has no face).\n" in text
    assert study._comparisons_and_notes(run.location, ["base", "hpo"], [])[1] == counted.notes


def test_a_person_counts_once_during_and_after_a_retraining(run):
    remove_hpo_results(run, "ada")  # A retraining starts with this.
    assert hpo_means(_published.read([run.location]).rows) == {"": 0.65}
    publish(run, "ada", likeness=0.6, step=60)
    counted = _published.read([run.location])
    assert hpo_means(counted.rows) == {"": 0.55}
    assert "newest measured version of ada" in counted.notes[0]


@pytest.fixture
def other(tmp_path):
    """Return the run "b", in which both people's likeness is 0.083 higher."""
    other = new_run(tmp_path / "b")
    publish(other, "ada", likeness=0.883)
    publish(other, "bo", likeness=0.583)
    return other


def test_two_runs_get_separate_rows_and_a_paired_difference(run, other):
    # `LOCATION=LABEL` names a run. Without a label, the second run is named after its folder.
    for first, second, baseline in (("", "", ""), ("=z", "=b", "z")):
        rows = _published.read([run.location + first, other.location + second]).rows
        assert hpo_means(rows) == {baseline: 0.65, "b": 0.733}
        assert "| HPO, b | 200 | 12 | 0.083 [0.083, 0.083] |" in document.to_markdown(rows)
    _, figure = next(figures._figures(rows))
    assert {"HPO, b", "HPO, z"} <= set(figure.axes[0].get_legend_handles_labels()[1])


def test_a_user_study_takes_each_runs_own_clips(run, other):
    first_set = study.comparisons(run.location, ["hpo", "b"], [other.location])[0]
    assert first_set.clips == {"hpo": run.path("personal/ada/clip.mp4"), "b": other.path("personal/ada/clip.mp4")}


def test_a_user_study_rejects_a_run_that_is_labelled_like_a_method(run, other):
    with pytest.raises(StorageError, match="hpo has several clips of ada"):
        study.comparisons(run.location, ["base", "hpo"], [f"{other.location}=hpo"])


def test_after_an_early_stop_everyone_counts_with_the_same_clips(run):
    publish(run, "cem", likeness=0.9, clips=4)
    counted = _published.read([run.location])
    assert {row.seed for row in counted.rows} == {0, 1, 2, 3}
    assert counted.notes == [_published.STOP_NOTE]


def test_a_versions_own_metrics_replace_a_lost_evaluation_folder(run):
    remove_hpo_results(run, "ada")  # This copies ada's metrics into the folder of her version. bo gets no copy.
    storage.remove(run.path("evaluation"))
    counted = _published.read([run.location])
    assert (hpo_means(counted.rows), counted.notes) == ({"": 0.8}, ["a: bo is not counted (not measured)."])


def test_a_run_without_any_metrics_is_an_error(run):
    storage.remove(run.path("evaluation"))
    with pytest.raises(StorageError, match="holds no results"):
        _published.read([run.location])
