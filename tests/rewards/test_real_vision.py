"""The prompt reward with a real vision-language model."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from magicid.rewards.semantics import SemanticsReward
from tests.real_vision import vision_folder
from tests.sample_pictures import sample_picture

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def folder() -> Path:
    return vision_folder()


def test_the_matching_prompt_gets_the_highest_score(folder: Path) -> None:
    model = SemanticsReward.from_pretrained(folder, frames=2, question="shows")
    pictures = {"a cat": sample_picture("chelsea"), "a cup of coffee": sample_picture("coffee")}
    for shown, picture in pictures.items():
        clip = np.repeat(picture[None], 5, axis=0)
        scores = {prompt: model.score(clip, prompt, 8) for prompt in pictures}
        assert max(scores, key=scores.__getitem__) == shown, scores
        assert 1 <= min(scores.values()) < max(scores.values()) <= 10
    assert (
        "cat"
        in model.answer(sample_picture("chelsea")[None], "Describe this picture in one short sentence.", 8).lower()
    )


def test_a_rating_depends_on_the_picture(folder: Path) -> None:
    model = SemanticsReward.from_pretrained(folder, frames=1)
    noise = np.random.default_rng(0).integers(0, 255, (1, 64, 64, 3), dtype=np.uint8)
    assert abs(model.score(noise, "a person jumps", 8) - model.score(noise * 0, "a person jumps", 8)) > 0.01
