"""Helps a user to write a prompt that a recipe's video model understands. This module does not import torch."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache

from magicid.clips.prompts import TOKEN, load_prompts
from magicid.recipe import Prompts, Recipe
from magicid.world import language

# In docs/results/test-recipe.parquet, these prompts combine a high likeness with an action that is always recognised.
_FACE_WORLD_EXAMPLES = (
    f"a {TOKEN} talks in the snow",
    f"a {TOKEN} turns around in the kitchen",
    f"a {TOKEN} shakes the head in the forest",
    f"a {TOKEN} talks on the beach",
)
_WORD = re.compile(r"[^\W_]+")


def example_prompts(recipe: Recipe) -> list[str]:
    """Return a few prompts that the recipe's video model understands. Each contains `{class_word}` once."""
    if _is_face_world(recipe):
        return list(_FACE_WORLD_EXAMPLES)
    settings = Prompts(name="portrait-actions", training=len(_FACE_WORLD_EXAMPLES), heldout=0)
    return [prompt.text for prompt in load_prompts(settings)]


def unknown_words(recipe: Recipe, prompt: str) -> list[str]:
    """Return the distinct words of a prompt that the recipe's video model does not know, in order.

    Only the face world's model has a closed vocabulary. It does not recognise capitalised words, but a capital at the
    start of the prompt does no harm.
    """
    if not _is_face_world(recipe):
        return []
    words = _WORD.findall(prompt.replace(TOKEN, " "))
    if words and words[0].lower() in _vocabulary():
        del words[0]
    return [word for word in dict.fromkeys(words) if word not in _vocabulary()]


def vocabulary_warning(words: Sequence[str]) -> str | None:
    """Return the warning about the result of `unknown_words`, or None if there are no such words."""
    if not words:
        return None
    quoted = ", ".join(f'"{word}"' for word in words)
    return (
        f"The face world's video model does not know {quoted}, so the video may be distorted. Name one action "
        f"({', '.join(language.ACTIONS)}) and one place ({', '.join(language.PLACES)}) in lower case, as in "
        f'"{language.caption(0, 0)}".'
    )


def _is_face_world(recipe: Recipe) -> bool:
    return recipe.backbone.path.startswith("world:")


@cache
def _vocabulary() -> frozenset[str]:
    return frozenset(language.vocabulary())
