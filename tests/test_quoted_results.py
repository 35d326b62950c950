"""The manual's face-world figures equal those of the stored result data, and it states their limits."""

import re
from pathlib import Path

import pandas as pd
import pytest

from magicid import recipe

ROOT = Path(__file__).parent.parent
README, RESULTS, TROUBLESHOOTING = (
    " ".join((ROOT / name).read_text().split()) for name in ("README.md", "docs/results.md", "docs/troubleshooting.md")
)


def read(name):
    clips = pd.read_parquet(ROOT / f"docs/results/{name}.parquet")
    return clips.assign(verified=clips.face_sim >= recipe.load("demo").evaluation.same_person)


def means(name, by="method"):
    """Return the mean of each metric in each group of clips."""
    return read(name).groupby(by).mean(numeric_only=True)


@pytest.mark.parametrize("stage", [("sft_captions", 50), ("hpo_after_50", 350)])
def test_the_readmes_generated_table_equals_plain_means(stage):
    found = means("sft-lengths", ["method", "step"])
    own, shares = found.loc[stage], found.loc[stage] / found.loc["base", 0]
    cells = [own.verified, own.trait_colours, own.traits, shares.dynamic_magnitude, shares.prompt_score]
    assert " | ".join(f"{cell:.0%}" for cell in cells) in README


def test_the_results_page_has_the_spread_between_people_and_actions():
    people = means("sft-lengths", ["method", "identity_id"])
    verified = people.verified.hpo_after_50
    motion = people.dynamic_magnitude.hpo_after_50 / people.dynamic_magnitude.base
    assert f"{verified.min():.0%} to {verified.max():.0%} verified clips" in RESULTS
    assert f"{motion.min():.0%} to {motion.max():.0%} of the base model's motion" in RESULTS
    clips = read("sft-lengths").query("method == 'hpo_after_50'")
    for action in ("jumps", "walks"):
        assert f"{clips.verified[clips.prompt.str.contains(action)].mean():.0%} of the {action}" in RESULTS


def test_the_gain_of_steering_is_stated():
    verified = means("retest-demo").verified
    assert f"verified clips from {verified.hpo:.0%} to {verified.hpo_steered:.0%}" in RESULTS


def test_the_result_of_the_first_test_set_is_stated():
    page = " ".join((ROOT / "docs/results/README.md").read_text().split())
    found = means("test-demo")
    shares = found.loc["hpo"] / found.loc["base"]
    assert f"{found.verified.hpo:.0%} verified clips and {found.traits.hpo:.0%} right traits" in page
    assert f"{shares.dynamic_magnitude:.0%} of the base model's motion and {shares.prompt_score:.0%} of its" in page


@pytest.mark.parametrize("page", [README, TROUBLESHOOTING], ids=["README", "troubleshooting"])
def test_the_limits_of_verification_are_stated(page):
    assert '"Verified" checks the face, not the hair or the skin tone.' in page
    assert re.search(r"Other people in a prompt .{0,130}as strangers", page)


def test_the_text_has_the_contribution_of_each_loss():
    parts = means("dev-parts")
    verified, motion = parts.verified, parts.dynamic_magnitude / parts.dynamic_magnitude.base
    assert f"{verified.no_face_loss:.0%} of the clips are verified instead of {verified.hpo:.0%}" in README
    assert f"motion from {motion.no_motion_guidance:.0%} to {motion.hpo:.0%}" in README
    assert f"from {parts.trait_colours.no_colour_loss:.0%} to {parts.trait_colours.hpo:.0%}" in README
    assert f"only {parts.prompt_score.hpo / parts.prompt_score.no_pairs - 1:.0%} to the prompt score" in README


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
