"""Tests photo captions that are built from a vision-language model's completions of fixed sentence openings.

The tests script the completions. A caption should describe the scene, but not the person's name or appearance, and
`{class_word}` stands for the person. `language` writes the captions of the package's cartoon data, the face world.
"""

import pytest

from magicid.people.captioning.scene_captions import is_usable, scene_caption
from magicid.world import language

ANSWERS = {
    "The person is": "smiling",
    "The person is wearing": "a T-shirt. She has red hair.",
    "The background shows": "an American flag.",
    "The background is": "red and white.",
    "The lighting is": "soft, with a glow that seems to come from a window at the left side of the",
}


def test_the_caption_is_built_around_the_placeholder():
    assert scene_caption(lambda _, opening: ANSWERS[opening]) == (
        "A {class_word} smiling, wearing a T-shirt. The background shows an American flag. The lighting is soft"
    )


@pytest.mark.parametrize(
    "answer",
    [
        "",
        "...",
        "I'm sorry, but I can't help with that.",
        "not visible.",
        "a wall, a wall, a wall, a wall.",
        "wall wall wall.",
        "Ada Lovelace.",
        "standing beside Lovelace.",
        'a sign that reads "ada".',
        "a woman walking.",
        "smiling, with hair down.",
        "a coat and glasses.",
        "stroking a beard.",
        "sitting at his desk.",
    ],
)
def test_an_unusable_answer_is_never_used(answer):
    assert scene_caption(lambda *_: answer) == ""
    answers = ANSWERS | {"The background shows": answer}
    assert ". The background is red and white. " in scene_caption(lambda _, opening: answers[opening])


def test_every_sentence_of_the_face_world_is_usable():
    actions = (None, *range(len(language.ACTIONS)))
    places = range(len(language.PLACES))
    assert all(is_usable(language.caption(action, place)) for action in actions for place in places)
