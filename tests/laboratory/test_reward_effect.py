"""The table and the picture of the experiment that trains with a reward, without it and with its sign reversed."""

import numpy as np
import pytest
from PIL import Image

from examples.blue_clothes import BlueClothes
from magicid import recipe, storage
from magicid.laboratory import reward_effect


def test_the_example_reward_looks_only_at_the_clothes():
    frames = np.full((2, 48, 48, 3), (255, 0, 0), np.uint8)
    frames[:, -4:, 16:32] = (20, 0, 120)
    assert BlueClothes(recipe.load("demo")).score(frames, "", 8) == 100


def test_stored_results_are_summarised_in_standard_deviations_and_never_mixed(tmp_path, capsys):
    """The folder already has three clips' results for every person and variant, so `main` trains nothing."""
    for person in range(4):
        for variant, sign in reward_effect.SIGNS.items():
            result = {
                "reward": np.array([0.0, 10, 20]) + 100 * person + 5 * sign,
                "pairs": np.array([7 * abs(sign)]),
                "face_sim": np.array([0.2, 0.6, 0.7]),
                "dynamic_magnitude": np.ones(3),
                "frames": np.zeros((3, 8, 8, 3), np.uint8),
            }
            storage.write_arrays(tmp_path / f"dev-{person}-{variant}.safetensors", result)
    arguments = [str(tmp_path), "examples.blue_clothes:BlueClothes"]
    reward_effect.main(arguments)
    text = (tmp_path / "effect.md").read_text()
    # The columns are pairs, mean reward, change in standard deviations (5 / 10), and clips whose face is verified.
    assert "| With the reward | 7.0 | 165 | +0.50 [+0.50, +0.50] | 66.7% |" in text
    assert "| Sign reversed | 7.0 | 155 | -0.50 [-0.50, -0.50] |" in text
    with Image.open(tmp_path / "effect.png") as picture:
        assert picture.size == (130 + 12 * 96, 3 * 96)
    with pytest.raises(SystemExit):
        reward_effect.main([*arguments, "--set", "hpo.reward_every=1"])
    assert "different settings" in capsys.readouterr().err
