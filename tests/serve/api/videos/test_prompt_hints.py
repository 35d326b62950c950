"""The API offers prompts that its video model understands, and names the words of a prompt that it does not know.

`client` calls an API for the tiny `face-world` model, whose vocabulary covers only a few actions and places.
"""

import pytest

from magicid import recipe
from magicid.videos.prompt_hints import example_prompts, unknown_words
from magicid.world import language
from tests.serve.calls import error_of, post


def test_example_prompts_name_an_action_and_a_place_and_cause_no_warning(client):
    examples = client.get("/v1/limits").json()["example_prompts"]
    assert len(set(examples)) == 4
    for example in examples:
        assert None not in language.parse(example)
        measured = client.post("/v1/prompts/length", json={"prompt": example + " <lora:ada:1>"}).json()
        video = post(client, model="face-world:ada", prompt=example)
        assert video["prompt"].startswith("a person ")
        for response in (measured, video):
            assert (response["unknown_words"], response["prompt_warning"]) == ([], None)


def test_unknown_words_cause_a_warning_but_no_rejection(client):
    prompt = "a person smiles in a park"
    created = post(client, prompt=prompt)
    measured = client.post("/v1/prompts/length", json={"prompt": prompt}).json()
    for response in (created, measured, client.get(f"/v1/videos/{created['id']}").json()):
        assert response["unknown_words"] == ["smiles", "park"]
        assert all(word in response["prompt_warning"] for word in ('"smiles", "park"', "nods", "kitchen"))


def test_a_prompt_that_unknown_words_make_too_long_is_rejected_with_that_cause(client):
    error = error_of(client.post("/v1/videos", json={"prompt": "a person skateboards downhill, laughing"}), 400)
    assert "words that the model does not know" in error["message"]


@pytest.mark.parametrize(
    ("prompt", "expected"),
    [
        ("A person nods in the kitchen.", []),
        ("In the snow, a {class_word} is jumping!", []),
        ("a person nods in the Kitchen", ["Kitchen"]),
        ("Zoë nods 2 times, 2 times", ["Zoë", "2", "times"]),
        ("...", []),
    ],
)
def test_punctuation_and_the_first_capital_are_not_unknown(prompt, expected):
    assert unknown_words(recipe.load("face-world"), prompt) == expected


def test_a_real_model_has_other_examples_and_no_closed_vocabulary():
    wan = recipe.load(
        "wan22-5b", {"prompts.source": "openai", "prompts.url": "http://127.0.0.1:9", "prompts.model": "m"}
    )
    examples = example_prompts(wan)
    assert [example.count("{class_word}") for example in examples] == [1] * 4
    assert unknown_words(wan, examples[0]) == [] != unknown_words(recipe.load("face-world"), examples[0])
