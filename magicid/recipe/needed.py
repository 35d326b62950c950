"""Decides which kinds of clips a run must generate and score for preference optimization (HPO).

HPO trains on pairs of a winning and a losing clip. In a static pair, a clip that repeats a photo beats a clip of the
base model. Dynamic pairs come from the Pareto fronts of the clips' rewards. In a still pair, a clip beats a copy that
repeats its first frame.
"""

from __future__ import annotations

from magicid.recipe.clips import Selection
from magicid.recipe.whole import Recipe

__all__ = ["needs_base", "needs_base_clips", "needs_still", "rates_still_copies"]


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
    """Return whether still copies get the prompt and extra rewards, which they need only in the Pareto fronts."""
    return settings.still_copies == "compete"
