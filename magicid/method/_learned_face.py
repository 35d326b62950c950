"""Decides whether supervised fine-tuning (SFT) has taught an adapter the person's face (`sft.min_likeness`).

The evidence is stills, which are single images that the adapter generates during SFT. A `StillSet` holds those of one
step, and its `likeness` is their face similarity to the photos.
"""

from __future__ import annotations

from collections.abc import Sequence

from magicid.errors import FaceNotLearned
from magicid.recipe import Recipe
from magicid.recipe.recognisers import thresholds
from magicid.runs import stills
from magicid.runs.stills import StillSet

CLEAR_CHANGE = 0.05  # a smaller change of the face similarity between two steps suggests no trend
_PHOTOS = "the photos show the face too small, blurred or covered"


def check_stills(identity_id: str, sets: Sequence[StillSet], recipe: Recipe, minimum: float) -> str:
    """Check the stills of SFT's last step, if there are any. Return a warning if they say nothing, and otherwise "".

    Args:
        sets: At least one set of stills, in the order of their steps.
        recipe: The recipe with the person's overrides.
        minimum: The current value of `sft.min_likeness`, which may change after the training has started.

    Raises:
        FaceNotLearned: The last stills show no face, or their face similarity is too low.
    """
    last = sets[-1]
    if not (minimum and recipe.stills.times and last.stills and last.step == recipe.sft.steps):
        return ""
    if sets[0].step == 0 and sets[0].stills and all(still_set.likeness is None for still_set in sets):
        return (
            f"the stills of {identity_id} are not checked: they showed no face even before SFT; "
            "raise stills.frames, or use other stills.prompts in a new run"
        )
    required = _required_likeness(sets[0], minimum, recipe)
    if last.likeness is None or last.likeness < required:
        outcome = "show no face" if last.likeness is None else f"match the photos by {last.likeness:.2f}"
        limit = f"sft.min_likeness is {minimum:g}"
        if required > minimum:
            limit += f", which as a gain over the untrained model requires {required:.2f}"
        raise FaceNotLearned(
            f"SFT has not learned the face: its last stills {outcome}, and {limit}",
            f"look at {stills.folder_uri(identity_id)} in the run; likely causes: {likely_causes(sets)}; correct that "
            "and run `magicid retrain`, or run again with --sft.min_likeness=0 to continue with this adapter",
        )
    return ""


def _required_likeness(first: StillSet, minimum: float, recipe: Recipe) -> float:
    """Return the face similarity that the last stills must reach, given the first stills and `sft.min_likeness`."""
    if first.step > 0:  # The run makes no stills at step 0.
        return minimum
    recogniser = thresholds(recipe.rewards.identity)
    start = recogniser.stranger if first.likeness is None else first.likeness
    # A base model that already draws a close likeness leaves little to gain.
    return max(minimum, min(start + minimum, recogniser.photo))


def likely_causes(sets: Sequence[StillSet]) -> str:
    """Name the likely causes of a low face similarity from its course during SFT. The last set must have stills."""
    last = sets[-1].likeness
    earlier = [still_set.likeness for still_set in sets[:-1] if still_set.likeness is not None]
    if last is None:
        return "sft.learning_rate is so high that the images broke up, or stills.prompts ask for no visible face"
    if earlier and last < max(earlier) - CLEAR_CHANGE:
        return f"sft.learning_rate is too high, because the similarity fell from {max(earlier):.2f}"
    if earlier and last > earlier[0] + CLEAR_CHANGE:
        return f"sft.steps is too low, because the similarity rose from {earlier[0]:.2f}, or {_PHOTOS}"
    return f"sft.learning_rate or sft.steps is too low, {_PHOTOS}, or their captions lack the class word"
