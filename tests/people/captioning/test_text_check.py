"""Tests `check_text`, which corrects unambiguous mistakes in a user's caption or prompt and reports the others.

Its second argument is the noun for a caption's person, such as "woman", for which `{class_word}` is the placeholder.
None means that the text is a prompt, which must fit every person.
"""

import pytest

from magicid import recipe
from magicid.clips.prompts import load_prompts, shipped
from magicid.people.captioning.text_check import CheckedText, check_text
from magicid.people.contact_sheet import CheckedPerson, main_warnings
from magicid.world import language


@pytest.mark.parametrize(
    "written",
    [
        *(
            f"A {slot} waves"
            for slot in ("{person}", "{{ woman }}", "[PERSON]", "<man>", "${person}", "{{class_word}}")
        ),
        "A {class_word} waves --w 832 --h 480 --n blurry, old man",
        "A {class_word} waves --seed=3",
        "A {class_word} waves, Negative prompt: blurry",
        "<lora:film:0.8> A {class_word} (waves:1.2)",
    ],
)
@pytest.mark.parametrize("class_word", [None, "woman"])
def test_brackets_and_options_are_removed(written, class_word):
    checked = check_text(written, class_word)
    assert checked.text == "A {class_word} waves"
    assert [finding.is_corrected for finding in checked.findings] == [True]


@pytest.mark.parametrize(
    ("text", "class_word", "problem"),
    [
        ("A woman walks a dog. She smiles", None, "does not fit every person"),
        ("A {class_word} lifts his hat", None, "does not fit every person"),
        ("A {class_word} lifts her hat", "old man", "does not fit 'old man'"),
        ("A woman plays his lute", None, "does not fit every person"),
        ("A man waves in {place}", None, "template's slot"),
        ("a person with long red hair, green eyes and pale skin at home", "person", "(hair, eyes, skin)"),
        ("a young {class_word} wearing glasses in a park", "man", "(glasses, age)"),
        ("woman, brown_hair, outdoors", "woman", "(hair)"),
        ("A photo of ohwx woman.", "woman", "nothing about the scene"),
        ("{class_word}", "woman", "nothing about the scene"),
    ],
)
def test_an_ambiguous_problem_is_reported(text, class_word, problem):
    (finding,) = check_text(text, class_word).findings
    assert problem in finding.problem
    assert not finding.is_corrected


@pytest.mark.parametrize(
    ("text", "class_word"),
    [
        ("A {class_word} helps a grandmother with her bags", None),
        ("A {class_word} with red hair -- smiling -- waves (slowly) at 10:30", None),
        ("a woman brushing her hair in a hair salon", "woman"),
        ("a person at her desk, eyes closed", "person"),
        ("an old man in an old town, with two wine glasses", "old man"),
        ("a man holds a long-haired cat and a white hair dryer", "man"),
        ("", "man"),
    ],
)
def test_innocent_words_cause_no_finding(text, class_word):
    assert check_text(text, class_word) == CheckedText(text, ())


def test_the_shipped_prompts_and_the_face_worlds_captions_pass_unchanged():
    texts = [(prompt.text, None) for name in shipped() for prompt in load_prompts(recipe.Prompts(name=name))]
    texts += [(language.caption(None, place), "person") for place in range(len(language.PLACES))]
    for text, class_word in texts:
        assert check_text(text, class_word) == CheckedText(text, ())


def test_many_caption_warnings_do_not_bury_the_others():
    warnings = [*(f"the caption of {number}.png is wrong" for number in range(50)), "two people appear often"]
    lines = main_warnings([CheckedPerson("ada", "", warnings=warnings)])
    assert lines[20:] == ["ada: two people appear often", "about captions: the page has 30 more"]
