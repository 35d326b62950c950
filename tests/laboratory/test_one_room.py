"""Tests `in_one_room`, which replaces a cartoon person's photos with photos that all show the same room."""

from magicid.laboratory.people import in_one_room, people


def test_a_person_keeps_their_number_of_photos_with_similar_backgrounds_and_no_place_in_the_captions():
    (person,) = people("dev", 1)
    at_home = in_one_room(person)
    assert at_home.photos.shape == person.photos.shape
    assert at_home.captions == ("a person",) * len(person.photos)
    # The top eight pixel rows stand for the background. The spread is that of their mean colour between photos.
    at_home_spread, usual_spread = (one.photos[:, :8].mean((1, 2)).std(0).mean() for one in (at_home, person))
    assert at_home_spread < usual_spread / 2
