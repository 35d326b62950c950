"""Tests the check that flags wrong skin or hair colours, against a network that reads cartoon people's traits.

Each person's clips are compared with their own photos and with the other person's. A table row gives the flagged cases
among those that the network finds wrong, then among those that it finds right, and then the agreement.
"""

import numpy as np

from magicid import recipe
from magicid.evaluation import head_colours
from magicid.laboratory import colours
from magicid.laboratory.people import people
from magicid.rewards.verification import evaluation_recogniser
from magicid.world.people import looks
from magicid.world.renderer import render_photos, sample_people


def test_the_flag_accepts_a_persons_own_clips_and_finds_another_persons_hair():
    # Purple and orange hair.
    settings = recipe.load("demo", {"evaluation.clips": 3})
    subjects = people("dev", 2)
    table = colours.markdown(colours.measure(settings, subjects, colours.clip_sets(settings, subjects, {})))
    for line in ("own | skin | 0 of 0 | 0 of 2", "own | hair | 0 of 0 | 0 of 2", "others' | hair | 2 of 2 | 0 of 0"):
        assert f"| rendered | {line} | 100% |" in table


def test_blue_glasses_are_not_read_as_dark_skin():
    person = sample_people(120, 5)[69]
    photos = render_photos(person, 4, 69)
    landmarks = evaluation_recogniser(recipe.load("demo"), 1).largest(photos)[1]
    skin = np.array(head_colours.of_photos(photos, landmarks).colours["skin"])
    assert np.median(head_colours._distances(skin, head_colours._to_lab(looks(person[None]).skin))) < 12
