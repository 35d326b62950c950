"""The colour flag agrees with the traits network on rendered clips."""

from magicid import recipe
from magicid.laboratory import colours
from magicid.laboratory.people import people


def test_the_flag_accepts_a_persons_own_clips_and_finds_another_persons_hair():
    settings, subjects = recipe.load("demo", {"evaluation.clips": 3}), people("dev", 2)  # Purple and orange hair.
    table = colours.markdown(colours.measure(settings, subjects, colours.clip_sets(settings, subjects, {})))
    for line in ("own | skin | 0 of 0 | 0 of 2", "own | hair | 0 of 0 | 0 of 2", "others' | hair | 2 of 2 | 0 of 0"):
        assert f"| rendered | {line} | 100% |" in table
