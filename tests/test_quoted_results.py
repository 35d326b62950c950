"""The manual's face-world figures equal those of the stored result data, and it states their limits.

The face world consists of cartoon faces and tiny models, on which the whole method runs on a CPU. The Parquet files in
docs/results/ hold the metrics of evaluated clips, and `method` names the model or training variant that generated each.
The tests recompute the quoted figures from that data.
"""

import re
from pathlib import Path

import pandas as pd
import pytest
import typer

from docs.generators import job_results, result_tables
from magicid import recipe
from magicid.evaluation import _criteria, results

ROOT = Path(__file__).parent.parent
README, RESULTS, TROUBLESHOOTING = (
    " ".join((ROOT / name).read_text().split()) for name in ("README.md", "docs/results.md", "docs/troubleshooting.md")
)


def read(name):
    clips = pd.read_parquet(ROOT / f"docs/results/{name}.parquet")
    return clips.assign(verified=clips.face_sim >= recipe.load("demo").evaluation.same_person)


def means(name):
    """Return each method's mean of each metric."""
    return read(name).groupby("method").mean(numeric_only=True)


@pytest.mark.parametrize("method", ["base", "sft", "published"])
def test_the_readmes_generated_table_equals_plain_means(method):
    found = means("job")
    own = found.loc[method]
    shares = found.loc[method] / found.loc["base"]
    cells = [own.verified, own.trait_colours, own.traits, shares.dynamic_magnitude, shares.prompt_score]
    (title,) = (title for title, source in result_tables.STAGES.items() if source.method == method)
    shown = re.findall(r"(\d+)%", README.partition(f"| {title} |")[2])[: len(cells)]
    assert [int(cell) / 100 for cell in shown] == pytest.approx(cells, abs=0.00501)


def test_the_published_verdicts_follow_from_the_stored_clips():
    clips = results.group_rows(results.read([str(ROOT / "docs/results/job.parquet")]), ["identity_id", "method"])
    settings = recipe.load("demo").evaluation
    for name, problems in pd.read_json(ROOT / "docs/results/job.json", orient="index").problems.items():
        found = _criteria.measure(settings, clips[name, "published"], clips[name, "base"], clips[name, "sft"])
        published = [problem for problem in problems if problem["code"] != "training_warning"]
        assert [{"code": each.code, "message": each.problem} for each in found.problems] == published


def test_the_published_job_has_the_people_that_the_manuals_command_writes(tmp_path):
    job_results.write_people(tmp_path)
    people = pd.read_json(tmp_path / "people.jsonl", lines=True)
    assert all((tmp_path / photo).exists() for photo in people.photos.explode())
    states = pd.read_json(ROOT / "docs/results/job.json", orient="index").state
    assert list(states.index) == list(people.id)
    assert f"**{(states == 'ready').sum()} of the 8 people" in README


def test_a_folder_without_a_finished_run_replaces_no_results(tmp_path):
    with pytest.raises(typer.BadParameter, match="no finished run"):
        job_results.save(str(tmp_path), tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_the_gain_of_steering_is_stated():
    verified = means("test-recipe").verified
    assert f"verified clips from {verified.hpo:.0%} to {verified.hpo_steered:.0%}" in RESULTS


@pytest.mark.parametrize("page", [README, TROUBLESHOOTING], ids=["README", "troubleshooting"])
def test_the_limits_of_verification_are_stated(page):
    assert '"Verified" checks the face, not the hair or the skin tone.' in page
    assert re.search(r"Other people in a prompt .{0,130}as strangers", page)


@pytest.mark.parametrize(
    ("method", "metric"),
    [
        ("no_motion_guidance", "dynamic_magnitude"),
        ("no_motion_guidance", "prompt_score"),
        ("no_motion_guidance", "face_sim"),
        ("no_pairs", "prompt_score"),
    ],
)
def test_the_losses_paired_differences_equal_plain_means(method, metric):
    values = means("dev-parts")[metric]
    assert f"{values.hpo - values[method]:+.2f} [" in RESULTS


@pytest.mark.parametrize("way", ["alone", "stranger", "whole_clip", "together", "steered", "added"])
def test_the_table_of_two_people_equals_plain_means(way):
    found = pd.read_csv(ROOT / "docs/results/two-people.csv").groupby("way").mean(numeric_only=True).loc[way]
    stranger = "" if pd.isna(found.stranger_verified) else f" {found.stranger_verified:.0%}"
    row = f"| {found.right:.2f} | {found.each_verified:.0%} |{stranger} | {found.duplicate_face:.0%} |"
    assert row in re.sub(r" \[\d+, \d+\]", "", RESULTS)
