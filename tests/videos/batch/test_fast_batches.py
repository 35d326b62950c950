"""A batch of a run whose recipe serves fast videos, and whose verdicts judge fast clips."""

import pytest

from magicid import adapters, recipe, storage
from magicid.runs.directory import Run
from tests.distillation import with_fast
from tests.reviews import store_test_clips
from tests.serve import people

HEADER = "person,prompt,quality,num_inference_steps"
ROWS = ("ada,a person nods,,", "ada,a person talks,standard,", "ada,a person turns,,9", "ada,a person smiles,fast,")


def use_recipe(campaign, tmp_path, **keys):
    settings = with_fast(recipe.load(people.RECIPE), tmp_path / "lora")
    settings = settings.with_overrides({"evaluation.quality": "fast"} | {f"fast.{key}": keys[key] for key in keys})
    storage.write_bytes(Run(campaign.run).path("recipe.toml"), settings.to_toml().encode())


@pytest.mark.parametrize(
    ("by_default", "overrides", "default"),
    [
        (False, {}, "standard"),
        (True, {}, "fast"),
        (True, {"sampling.frames": 9, "rewards.semantics_frames": 9, "sft.frames": 1}, "fast"),
        (True, {"sampling.steps": 3}, "standard"),
        (True, {"fast.by_default": False}, "standard"),
    ],
)
def test_the_recipe_decides_the_default_unless_a_row_or_an_option_does(
    campaign, tmp_path, by_default, overrides, default
):
    use_recipe(campaign, tmp_path, by_default=by_default)
    made = {}
    campaign.while_making = lambda request: made.update({request.prompt.split()[-1]: request.quality})
    campaign.generate(*ROWS, header=HEADER, overrides=overrides)
    assert made == {"nods": default, "talks": "standard", "turns": "standard", "smiles": "fast"}


def test_a_missing_lora_makes_only_the_fast_rows_invalid(campaign, tmp_path):
    use_recipe(campaign, tmp_path, by_default=True, lora=str(tmp_path / "missing"))
    campaign.generate(*ROWS, header=HEADER)
    assert campaign.column("status") == ["invalid", "completed", "completed", "invalid"]
    assert "quality `fast` is unavailable" in campaign.column("problem")[0]


def test_the_results_and_the_gallery_name_the_mode_of_the_test_clips(campaign, tmp_path):
    use_recipe(campaign, tmp_path)
    store_test_clips(campaign.run, adapters.look_up_version(campaign.run, "ada"))
    campaign.generate("ada,a person nods", "bruno,a person nods", header="person,prompt")
    assert campaign.column("test_clip_quality") == ["fast", None]
    (gallery,) = campaign.out.glob("*.html")
    assert gallery.read_text().count("adapter, tested in fast mode") == 1
