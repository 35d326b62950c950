"""A job reports the share of the base model's motion that an adapter keeps (its retention), and warns below 70%.

Fine-tuning on photos (SFT) loses motion, and the following preference training (HPO) restores some. `instant` runs the
real driver with stand-ins for generation and training, so the test can dictate each clip's scores.
"""

from dataclasses import replace

import pytest

from magicid import adapters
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
        """Give each score its own slope, so that the output shows which score a percentage came from."""
        share = shares[clip.method]
        metrics = replace(clip.metrics, dynamic_magnitude=8 * (0.5 + share / 2))
        return replace(
            clip,
            motion_reward=2 * share,
            semantics_reward=10 * (0.8 + 0.2 * share),
            metrics=metrics,
            # A clip can be chosen for training only if it has a face and an encoded prompt.
            landmarks=[[1.0] * 10],
            text_uri="text",
        )

    def choose_pairs(job, member, original=method.choose_pairs):
        clip_ids = [clip.clip_id for clip in member.clips_by_stage["trained clips"]]
        short_tasks.choose_pairs(job.run, member.recipe, member.id, clip_ids)  # `instant` skips this task.
        original(job, member)

    def report(accounts):
        summarise(accounts, "people", write_report(accounts))
        output.append(accounts.display.console.file.getvalue())

    # `keep` stores the finished clips.
    monkeypatch.setattr(instant, "keep", lambda run, clips: rows.keep(run, list(map(scored, clips))))
    monkeypatch.setattr(method, "choose_pairs", choose_pairs)
    out = tmp_path / "run"
    settings = instant.settings(repository__trained_clips=4, hpo__motion_guidance=2)
    outcome = instant.start(manifest(tmp_path, [person("ada")]), out, settings, report=report)

    ((_, published),) = adapters.list_manifests(str(out), "ada")
    expected = {"sft_motion": 0.5, "sft_prompt": 0.9, "hpo_motion": after_hpo, "hpo_prompt": 0.8 + 0.2 * after_hpo}
    assert published["retention"] == pytest.approx(expected)
    assert "the guidance weight is 2.00" in output[0]  # The summary also names the setting that restores motion.
    page = (out / "report.html").read_text()
    for text in (output[0], page):
        assert f"50% → {after_hpo:.0%}" in text  # the motion reward, after SFT and after HPO
    held_out = f"{0.5 + after_hpo / 2:.0%}"  # the evaluation's own motion metric
    assert f"75% → {held_out}" in output[0]
    assert f"motion kept</span> <b>{held_out}</b> <span>75% after SFT" in page
    # `rejected` lists all of a job's problems, including warnings.
    warnings = [row for row in outcome.rejected if "only 60%" in row.problem and "magicid retrain" in row.action]
    assert len(outcome.rejected) == len(warnings) == (1 if is_flagged else 0)
