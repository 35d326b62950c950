"""A run that uses no new recipe key stays readable for the last release, so that an upgrade can be rolled back.

A run stores its whole recipe, including the defaults, and every release rejects a recipe with a key that it lacks.
"""

import tomllib
from typing import Annotated

import pydantic
import pytest

from magicid import recipe
from magicid.recipe.hashing import AddedLater, NotHashed, RecipeDefault, StoredIfUsed
from magicid.recipe.section import Section
from tests.interface import released_recipe_keys
from tests.interface.released_recipe_keys import fields_by_key

RELEASED = released_recipe_keys.read()
ADVICE = "the last release could not open a new run; mark these keys `StoredIfUsed()`, and give them a fixed default"


def unmarked_new_keys(schema, released):
    """Return the new keys that no mark omits. TOML omits None anyway, and a new section is omitted as a whole."""
    return [
        key
        for key, field in fields_by_key(schema).items()
        if key not in released
        and key.rpartition(".")[0].removesuffix(".*") in {"", *released}
        and field.default is not None
        and not any(isinstance(mark, StoredIfUsed | RecipeDefault) for mark in field.metadata)
    ]


def without_keys(values, keys, prefix=""):
    """Return a recipe's nested values without some dotted keys."""
    return {
        name: without_keys(value, keys, f"{prefix}{name}.") if isinstance(value, dict) else value
        for name, value in values.items()
        if prefix + name not in keys
    }


def test_every_new_key_is_marked_as_omitted_while_it_is_unused():
    assert unmarked_new_keys(recipe.Recipe, RELEASED) == [], ADVICE


@pytest.mark.parametrize("name", recipe.shipped())
def test_a_recipe_that_sets_no_new_key_stores_none(name):
    """A mark does not suffice if a validator fills in the key, for example with the video model's default."""
    new_keys = fields_by_key().keys() - RELEASED
    values = without_keys(tomllib.loads(recipe.load(name).to_toml()), new_keys)
    stored = tomllib.loads(recipe.Recipe.model_validate(values).to_toml())
    assert stored == without_keys(stored, new_keys), ADVICE


@pytest.mark.parametrize(
    ("mark", "is_stored"), [(None, True), (AddedLater(), True), (NotHashed(), True), (StoredIfUsed(), False)]
)
def test_the_check_rejects_exactly_the_marks_that_store_an_unused_key(mark, is_stored):
    next_sft = pydantic.create_model("Sft", __base__=recipe.Sft, warmup_steps=(Annotated[int, mark], 0))
    next_recipe = pydantic.create_model("Recipe", __base__=Section, sft=(next_sft, next_sft()))
    assert ("warmup_steps" in next_recipe().model_dump()["sft"]) is is_stored
    assert unmarked_new_keys(next_recipe, fields_by_key().keys()) == (["sft.warmup_steps"] if is_stored else [])
