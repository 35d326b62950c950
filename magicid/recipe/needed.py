"""Decides which kinds of clips and which reward models a recipe needs.

All code that loads, downloads, checks or plans for a reward model uses these functions.
"""

from __future__ import annotations

from magicid.recipe.clips import Selection
from magicid.recipe.whole import Recipe
from magicid.schema import BASE_CLIP, CANDIDATE_CLIP, REWARD_NAMES, REWARDED, TRAINED_CLIP

USED = {"id": REWARD_NAMES[:1], "id+dy": REWARD_NAMES[:2], "all": REWARD_NAMES}
"""The rewards that decide dominance, for each value of `selection.rewards`."""


def needs_base(settings: Selection) -> bool:
    """Return whether the preference pairs can include clips from the base model, which must then be generated."""
    return bool(settings.static_pairs or settings.dynamic_pairs)


def needs_base_clips(recipe: Recipe) -> bool:
    """Return whether an HPO round needs the base model's clips, for its pairs or to measure the lost motion."""
    return needs_base(recipe.selection) or bool(recipe.hpo.motion_guidance)


def needs_still(settings: Selection) -> bool:
    """Return whether the preference pairs can include still copies, made by repeating a clip's first frame."""
    return bool(settings.still_pairs or (settings.dynamic_pairs and settings.fronts == "prompt"))


def rates_still_copies(settings: Selection) -> bool:
    """Return whether still copies get a prompt reward, which they need only to compete with other clips."""
    return settings.still_copies == "compete"


def rewarded(recipe: Recipe) -> dict[str, tuple[str, ...]]:
    """Map each reward that the recipe uses ("identity", "motion", "semantics") to the kinds of clips that it scores.

    "identity" is always present, because its face recogniser also checks the photos.
    """
    settings, hpo = recipe.selection, recipe.hpo
    if not hpo.steps:
        return {"identity": ()}
    used = USED[settings.rewards] if needs_base(settings) else ()
    kinds: dict[str, tuple[str, ...]] = {"identity": (*REWARDED, CANDIDATE_CLIP)}
    if "motion" in used or settings.still_pairs or hpo.validates or hpo.motion_guidance:
        kinds["motion"] = kinds["identity"]
    if "semantics" in used and settings.dynamic_pairs:
        kinds["semantics"] = (BASE_CLIP, TRAINED_CLIP, CANDIDATE_CLIP)  # A photo has no prompt to follow.
    return kinds
