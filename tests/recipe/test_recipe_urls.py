"""A recipe (a run's TOML settings) can be loaded from a URL, but cannot by itself make the process import a module.

A pilot job, which compares variants of a recipe, may keep those variants in a bucket.
"""

import pytest

from magicid import recipe, storage
from magicid.errors import BackboneError, RecipeError
from magicid.runs.directory import Run
from magicid.utils import external


@pytest.fixture
def url(tmp_path):
    return f"memory://{tmp_path.name}/variants/short.toml"


def test_a_run_starts_from_a_recipe_at_a_url(url, tmp_path):
    storage.write_bytes(url, 'extends = "wan-480p"\nsft.steps = 7'.encode("utf-8-sig"))
    assert Run(str(tmp_path)).recipe_for(url, {}) == recipe.load("wan-480p", {"sft.steps": 7})
    assert "sft.steps" in recipe.explicit_keys(url)


def test_a_recipe_at_a_url_imports_only_what_the_environment_allows(url, monkeypatch):
    storage.write_bytes(url, b'extends = "demo"\nrewards.extra = ["from_bucket:Reward"]')
    (reward,) = recipe.load(url).rewards.extra
    assert not external.REWARDS.is_allowed(reward)

    storage.write_bytes(url, b'extends = "demo"\nbackbone.kind = "from_bucket:MODEL"')
    with pytest.raises(BackboneError, match="if you trust it, set MAGICID_VIDEO_MODELS=from_bucket:MODEL"):
        recipe.load(url)
    monkeypatch.setenv("MAGICID_VIDEO_MODELS", "from_bucket:MODEL")
    with pytest.raises(BackboneError, match="No module named 'from_bucket'"):
        recipe.load(url)


@pytest.mark.parametrize(("content", "problem"), [(b"\xff", "not UTF-8"), (b"[", "not valid")])
def test_an_unusable_url_is_reported_without_its_signature(url, content, problem):
    signed = f"{url}?signature=private"
    storage.write_bytes(signed, content)
    with pytest.raises(RecipeError, match=problem) as raised:
        recipe.load(signed)
    assert url in str(raised.value)
    assert "private" not in str(raised.value)


def test_a_missing_url_is_named(url):
    with pytest.raises(RecipeError, match=f"the recipe is unavailable: .*{url}"):
        recipe.load(url)
