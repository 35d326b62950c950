"""The face world's fixed prompt vocabulary, with functions that build and parse its captions.

The face world is a synthetic dataset of cartoon people, on which the whole method runs on a CPU.

A caption names an action and a place, as in "a person nods in the kitchen".
"""

from __future__ import annotations

import re

ACTIONS: tuple[str, ...] = (
    "nods",
    "shakes the head",
    "walks across",
    "jumps",
    "turns around",
    "leans in",
    "talks",
    "tilts the head",
)
_ACTIONS_ONGOING: tuple[str, ...] = (
    "nodding",
    "shaking the head",
    "walking across",
    "jumping",
    "turning around",
    "leaning in",
    "talking",
    "tilting the head",
)
PLACES: tuple[str, ...] = ("kitchen", "beach", "forest", "city at night", "desert", "office", "snow", "garden")
PLACE_PHRASES: tuple[str, ...] = (
    "in the kitchen",
    "on the beach",
    "in the forest",
    "in the city at night",
    "in the desert",
    "in the office",
    "in the snow",
    "in the garden",
)
CLASS_WORDS: tuple[str, ...] = ("person", "man", "woman", "boy", "girl")
VARIANTS = 4
STILL = -1
"""The action index of a clip in which the person performs no action, as in ``caption(None, ...)``."""

# An action or place is identified by its first word. Both verb forms are accepted.
_ACTION_WORDS = {form.split()[0]: index for forms in (ACTIONS, _ACTIONS_ONGOING) for index, form in enumerate(forms)}
_PLACE_WORDS = {name.split()[0]: index for index, name in enumerate(PLACES)}


def caption(action: int | None, place: int, *, class_word: str = "person", variant: int = 0) -> str:
    """Build a prompt that names one action and one place.

    Args:
        action: An index into ``ACTIONS``, or ``None`` or ``STILL`` for no action.
        place: An index into ``PLACES``.
        class_word: The noun for the person, normally one of ``CLASS_WORDS``.
        variant: The wording. 0 is canonical, and 1 to ``VARIANTS`` - 1 are paraphrases.

    Raises:
        IndexError: ``action``, ``place`` or ``variant`` is out of range.
    """
    if not 0 <= place < len(PLACES):
        raise IndexError(f"place {place} is not in 0..{len(PLACES) - 1}")
    if not 0 <= variant < VARIANTS:
        raise IndexError(f"variant {variant} is not in 0..{VARIANTS - 1}")
    place_phrase = PLACE_PHRASES[place]
    if action is None or action == STILL:
        return (
            f"a {class_word} {place_phrase}",
            f"{place_phrase}, a {class_word}",
            f"a video of a {class_word} {place_phrase}",
            f"a {class_word} is {place_phrase}",
        )[variant]
    if not 0 <= action < len(ACTIONS):
        raise IndexError(f"action {action} is not in 0..{len(ACTIONS) - 1}")
    verb = ACTIONS[action]
    participle = _ACTIONS_ONGOING[action]
    return (
        f"a {class_word} {verb} {place_phrase}",
        f"{place_phrase}, a {class_word} {verb}",
        f"a video of a {class_word} who {verb} {place_phrase}",
        f"a {class_word} is {participle} {place_phrase}",
    )[variant]


def parse(prompt: str) -> tuple[int | None, int | None]:
    """Return the indices into ``ACTIONS`` and ``PLACES`` of the action and the place that ``prompt`` names.

    The action index is ``None`` if the prompt names no action or several actions. The same rule applies to the place.
    """
    words = re.findall(r"[a-z]+", prompt.lower())
    actions = {_ACTION_WORDS[word] for word in words if word in _ACTION_WORDS}
    places = {_PLACE_WORDS[word] for word in words if word in _PLACE_WORDS}
    return (
        actions.pop() if len(actions) == 1 else None,
        places.pop() if len(places) == 1 else None,
    )


def vocabulary() -> list[str]:
    """Return a sorted list of all words that can occur in a caption, plus a few words for describing photos."""
    words = set(CLASS_WORDS) | {"photo", "portrait", "face", "and", "the", "of"}
    for action in (None, *range(len(ACTIONS))):
        for place in range(len(PLACES)):
            for variant in range(VARIANTS):
                words.update(re.findall(r"[a-z]+", caption(action, place, variant=variant)))
    return sorted(words)
