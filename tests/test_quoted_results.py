"""The README's face-world figures equal those of the stored result data."""

from pathlib import Path

import pandas as pd
import pytest

from magicid import recipe

ROOT = Path(__file__).parent.parent
README = " ".join((ROOT / "README.md").read_text().split())


def means(name):
    """Return the mean of each metric by method."""
    clips = pd.read_parquet(ROOT / f"docs/results/{name}.parquet")
    clips["verified"] = clips.face_sim >= recipe.load("demo").evaluation.same_person
    return clips.groupby("method")[["verified", "dynamic_magnitude", "prompt_score"]].mean()


@pytest.mark.parametrize(("results", "base_results"), [("test-demo", "test-demo"), ("test-recipe", "test-likeness")])
def test_the_table_has_each_recipes_results(results, base_results):
    found = means(results)
    motion = found.dynamic_magnitude / means(base_results).dynamic_magnitude.base
    cells = [*found.verified[["sft_captions", "hpo", "hpo_steered"]], motion.sft_captions, motion.hpo]
    assert " | ".join(f"{cell:.0%}" for cell in cells) in README


def test_the_text_has_the_contribution_of_each_loss():
    parts, prompt = means("dev-parts"), means("test-demo").prompt_score
    verified, motion = parts.verified, parts.dynamic_magnitude / parts.dynamic_magnitude.base
    assert f"{prompt.hpo / prompt.base:.0%} of the base model's prompt score" in README
    assert f"{verified.no_face_loss:.0%} of the clips are verified instead of {verified.hpo:.0%}" in README
    assert f"motion from {motion.no_motion_guidance:.0%} to {motion.hpo:.0%}" in README
    assert f"verified clips from {verified.no_motion_guidance:.0%} to {verified.hpo:.0%}" in README
    assert f"about {parts.prompt_score.hpo / parts.prompt_score.no_pairs - 1:.0%} of prompt following" in README
