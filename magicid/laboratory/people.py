"""Creates the cartoon people that experiments use, with their photos and prompts.

None of the shipped networks was trained on these people.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from magicid.clips.prompts import for_class, load_prompts
from magicid.recipe import Recipe
from magicid.world import language
from magicid.world.renderer import photo_places, render_clips, render_photos, sample_people

CLASS_WORD = "person"
SEED = 880_000  # This is far from the seeds used to train the networks.


@dataclass(frozen=True)
class StudySubject:
    """A face world person for whom a study trains and evaluates adapters.

    Attributes:
        name: `dev-0`, `dev-1`, ... for people used to tune settings, and `test-0`, ... for reported results.
        photos: The person's P photos as uint8 RGB (P, 96, 96, 3).
        captions: One caption per photo. Each caption names the place in its photo.
        look: The float32 parameter vector that defines the person's appearance in the renderer.
    """

    name: str
    photos: NDArray[np.uint8]
    captions: tuple[str, ...]
    look: NDArray[np.float32]


def people(group: str, count: int, photos: int = 6) -> list[StudySubject]:
    """Create `count` cartoon people with `photos` photos each.

    `group` is `dev` for the people used to tune settings, or `test` for those used in reported results. `retest` is
    for settings that were chosen after a result of `test` was known, and `third` for those chosen after that. The
    groups do not overlap.
    """
    offset = {"dev": 0, "test": 1, "retest": 2, "third": 7}[group]
    looks = sample_people(count, SEED + offset)
    subjects = []
    for i, look in enumerate(looks):
        seed = SEED + 10 * i + offset
        captions = tuple(language.caption(None, place, class_word=CLASS_WORD) for place in photo_places(photos, seed))
        subjects.append(StudySubject(f"{group}-{i}", render_photos(look, photos, seed), captions, look))
    return subjects


def in_one_room(person: StudySubject) -> StudySubject:
    """Return the person with as many other photos, which all show the kitchen and whose captions name no place."""
    count = len(person.photos)
    (_, kitchen) = language.parse("a person in the kitchen")
    drawn = count * len(language.PLACES)  # Consecutive photos cycle through the places.
    photos = render_photos(person.look, drawn, SEED)[photo_places(drawn, SEED) == kitchen]
    return replace(person, photos=photos, captions=(f"a {CLASS_WORD}",) * len(photos))


def render_true_clips(person: StudySubject, prompts: Sequence[str], seeds: Sequence[int]) -> NDArray[np.uint8]:
    """Render ground-truth clips (N, F, H, W, 3) of the person. Each prompt must name one action and one place."""
    actions, places = zip(*map(language.parse, prompts))
    return render_clips(np.repeat(person.look[None], len(prompts), 0), actions, places, seeds).frames


def heldout_prompts(recipe: Recipe, group: str) -> list[str]:
    """Return the first half of the recipe's held-out prompts if `group` is `dev`, and otherwise the second half."""
    heldout = [for_class(p.text, CLASS_WORD) for p in load_prompts(recipe.prompts) if p.split == "heldout"]
    half = len(heldout) // 2
    return heldout[:half] if group == "dev" else heldout[half:]
