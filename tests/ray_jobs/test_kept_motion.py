"""The job compares each adapter with the base model, and evaluates the SFT adapter only for a sample of people."""

from dataclasses import replace

import pytest

from magicid import adapters
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from ray_jobs import method
from ray_jobs.clips import rows
from ray_jobs.monitoring.summary import summarise, write_report
from ray_jobs.steps import short_tasks
from tests.ray_jobs import instant
from tests.ray_jobs.instant import manifest, person


@pytest.mark.parametrize(("after_hpo", "is_flagged"), [(0.9, False), (0.6, True)])
def test_the_summary_the_report_and_the_manifest_show_the_kept_motion(tmp_path, monkeypatch, after_hpo, is_flagged):
    shares = {"base": 1.0, "sft": 0.5, "hpo": after_hpo, "photo": 0.0}
    output = []

    def scored(clip):
        share = shares[clip.method]
        metrics = replace(clip.metrics, dynamic_magnitude=4 + 4 * share)
        return replace(
            clip,
            motion_reward=2 * share,
            semantics_reward=8 + 2 * share,
            metrics=metrics,
            landmarks=[[1.0] * 10],
            text_uri="text",
        )

    def choose_pairs(job, member, plain=method.choose_pairs):
        clip_ids = [clip.clip_id for clip in member.clips_by_stage["trained clips"]]
        short_tasks.choose_pairs(job.run, member.recipe, member.id, clip_ids)  # `instant` skips this task.
        plain(job, member)

    def report(accounts):
        summarise(accounts, "people", write_report(accounts))
        output.append(accounts.display.console.file.getvalue())

    monkeypatch.setattr(instant, "keep", lambda run, clips: rows.keep(run, list(map(scored, clips))))
    monkeypatch.setattr(method, "choose_pairs", choose_pairs)
    out = tmp_path / "run"
    settings = instant.settings(repository__trained_clips=4, hpo__motion_guidance=2)
    outcome = instant.start(manifest(tmp_path, [person("ada")]), out, settings, report=report)

    ((_, published),) = adapters.list_manifests(str(out), "ada")
    expected = {"sft_motion": 0.5, "sft_prompt": 0.9, "hpo_motion": after_hpo, "hpo_prompt": 0.8 + 0.2 * after_hpo}
    assert published["retention"] == pytest.approx(expected)
    assert "the guidance weight is 2.00" in output[0]
    for text in (output[0], (out / "report.html").read_text()):
        assert f"50% → {after_hpo:.0%}" in text
        assert f"75% → {0.5 + after_hpo / 2:.0%}" in text
    warnings = [row for row in outcome.rejected if "only 60%" in row.problem and "magicid retrain" in row.action]
    assert len(outcome.rejected) == len(warnings) == is_flagged


def test_sft_is_evaluated_for_the_first_people_and_wherever_it_is_published(tmp_path):
    people = [person("dana", overrides={"hpo.steps": 0}), person("chidi"), person("bruno"), person("ada")]
    out = tmp_path / "run"
    instant.start(manifest(tmp_path, people), out, instant.settings(evaluation__sft_identities=2), report=write_report)
    methods = [{row.method for row in Run(str(out)).read_parts(f"evaluation/{p['id']}", MetricRow)} for p in people]
    assert methods == [{"base", "sft"}, {"base", "hpo"}, {"base", "sft", "hpo"}, {"base", "sft", "hpo"}]
    report = (out / "report.html").read_text()
    assert "SFT adapter was not evaluated" in report
    assert "across the 2 identities with results for both" in report
