"""The hashes that released versions stored stay valid, and each mark of `magicid.recipe.hashing` does what it says.

Stored results carry a hash of the settings (the recipe) that produced them, so a changed hash prevents their reuse. A
mark is an annotation on a recipe's field, such as `NotHashed()`, that declares how the field counts in hashes.
"""

from types import SimpleNamespace

import pytest

from magicid.clips import wanted
from magicid.laboratory import study
from magicid.people.originals import training_overrides
from magicid.recipe import Recipe
from magicid.schema import TRAINED_CLIP
from magicid.storage import sha256_json
from magicid.training import hpo, sft

# Not a shipped recipe, because their values may change.
DEFAULTS = Recipe(
    name="defaults",
    backbone={"kind": "wan", "path": "model"},
    sampling={"frames": 9, "height": 16, "width": 16},
    rewards={"identity": "faces", "motion": "flow", "semantics": "judge"},
    selection={"motion_tolerance": 1},
)


def hashes(recipe):
    """Return the settings' hash for a run, a generated clip, both training stages and a laboratory experiment."""
    return {
        "run": recipe.content_sha256,
        "clip": sha256_json(wanted._settings(recipe, TRAINED_CLIP, "sft", 0)),
        "sft": sft._settings_sha256(recipe.sft, recipe.trainer, {}, {}, {}),
        "hpo": hpo._settings_sha256(recipe.hpo, recipe.trainer, 1.0, SimpleNamespace(sha256="pairs"), {}),
        "study": study.settings_sha256(recipe, "base", steered=False),
    }


def test_the_hashes_are_those_of_version_0_1_0():
    released = {"run": "cdce8ebc", "clip": "4bc410ab", "sft": "8ff3abb6", "hpo": "581c304a", "study": "eab9ec2e"}
    current = {name: digest[:8] for name, digest in hashes(DEFAULTS).items()}
    assert current == released, "a new key needs a mark from magicid/recipe/hashing.py, and defaults must not change"


@pytest.mark.parametrize(
    ("key", "value", "changed"),
    [
        ("sft.preview", True, ""),
        ("sft.steps", 7, "run study"),
        ("sft.seed", 7, "run sft"),
        ("sft.picture_shift", 1, "run sft study"),
        ("hpo.hold", 2, "run study"),
        ("hpo.likeness", 2, "run hpo study"),
        ("hpo.target_likeness", 0.5, "run"),
        ("trainer.noise_range", (0.1, 0.9), "run sft hpo study"),
        ("backbone.path", "elsewhere", "run study"),
        ("backbone.attention", "flash", "study"),
        ("backbone.attention", "sage", "run clip study"),
        ("fast.strength", 2, ""),
        ("resources.slots", 9, "study"),
    ],
)
def test_a_key_changes_only_its_own_hashes(key, value, changed):
    before = hashes(DEFAULTS)
    after = hashes(DEFAULTS.with_overrides({key: value}))
    assert [name for name in before if before[name] != after[name]] == changed.split()


def test_the_default_mode_of_videos_changes_no_hash_of_a_run_with_fast_clips():
    fast = DEFAULTS.with_overrides({"fast.lora": "lora", "repository.quality": "fast", "evaluation.quality": "fast"})
    by_default = fast.with_overrides({"fast.by_default": True})
    assert hashes(by_default) == hashes(fast)
    assert "by_default" not in fast.to_toml()
    assert [recipe.default_quality for recipe in (fast, by_default)] == ["standard", "fast"]
    assert by_default.without_fast_mode().default_quality == "standard"


def test_the_hash_of_a_manifest_row_omits_the_same_overrides_as_in_released_versions():
    sections = {name: keys for name, keys in DEFAULTS.model_dump().items() if isinstance(keys, dict)}
    overrides = {f"{name}.{key}": "1" for name, keys in sections.items() for key in keys}
    assert overrides.keys() - training_overrides(overrides).keys() == {"sft.min_likeness"}
