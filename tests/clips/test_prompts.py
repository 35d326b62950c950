"""Prompt sets are distinct and complete, whether they are bundled or sampled from a language model."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from magicid import recipe
from magicid.clips.prompts import PEOPLE, for_class, for_people, load_prompts, sample_texts, shipped, usable
from magicid.errors import RecipeError
from magicid.recipe import Prompts
from magicid.storage import sha256_json
from magicid.world import language


@pytest.mark.parametrize("name", recipe.shipped())
def test_the_sets_of_the_recipes_hold_20_and_40_different_prompts(name: str) -> None:
    prompts = load_prompts(recipe.load(name, {"prompts.training": 20}).prompts)
    assert [p.split for p in prompts] == ["training"] * 20 + ["heldout"] * 40
    assert len({p.text for p in prompts}) == len({p.prompt_id for p in prompts}) == 60
    assert all(p.text.count("{class_word}") == 1 for p in prompts)
    assert all(p.prompt_id == sha256_json(p.text)[:12] for p in prompts)


def test_the_face_worlds_set_covers_every_action_and_place_without_overlap() -> None:
    prompts = load_prompts(Prompts(name="face-world"))
    combinations = [language.parse(for_class(p.text, "person")) for p in prompts]
    assert len(set(combinations)) == 60
    for start, end in ((0, 8), (0, 20), (20, 60)):  # the first eight training prompts alone cover everything
        actions, places = zip(*combinations[start:end])
        assert set(actions) == set(range(len(language.ACTIONS)))
        assert set(places) == set(range(len(language.PLACES)))
    captions = {language.caption(action, place) for action, place in combinations}
    assert captions == {for_class(p.text, "person") for p in prompts}


def test_the_real_world_set_is_varied() -> None:
    prompts = load_prompts(Prompts(name="human-actions"))
    assert min(len(p.text.split()) for p in prompts) >= 10
    verbs = {re.sub(r".*\{class_word\} (in a \w+ \w+ )?", "", p.text).split()[0] for p in prompts}
    assert len(verbs) >= 40


def test_portrait_prompts_show_one_visible_person_doing_one_action_at_a_named_shot_size() -> None:
    texts = [prompt.text for prompt in load_prompts(Prompts(name="portrait-actions"))]
    form = r"(Close-up|Medium close-up|Medium shot) of a \{class_word\} (\w+ing) ([^,.]+), facing the camera\."
    further_actions = {"and", "then", "while", "as", "until"}
    other_people = {*PEOPLE, "people", "friend", "friends", "crowd", "crowded", "busy", "audience", "vendor", "party"}
    hidden_face = {"away", "back", "behind", "covering", "mask", "sunglasses", "spinning"}
    parts = [re.fullmatch(form, text) for text in texts]
    assert all(parts)
    for part in parts:
        assert not set(part[3].split()) & (further_actions | other_people | hidden_face), part[0]
    assert len(set(texts)) == 60
    assert len({part[1] for part in parts[:3]}) == 3  # Even a short run sees every shot size.
    assert len({part[2] for part in parts}) >= 50


def test_a_language_model_is_asked_for_prompts_like_the_portrait_set() -> None:
    requests = []

    def repeat_the_example(request: str, seed: int) -> str:
        requests.append(" ".join(request.split()))
        return json.dumps(re.findall(r'"(.+)"', requests[0]))

    assert sample_texts(repeat_the_example, 1, "model")[0].startswith("Medium shot of a {class_word} ")
    for demand in ("shot size", "face visible", "no other people", "one action", "under four seconds"):
        assert demand in requests[0]


def test_recipes_that_name_no_set_and_the_papers_recipe_keep_their_prompts() -> None:
    assert Prompts().name == recipe.load("hunyuan-paper").prompts.name == "human-actions"


def test_the_class_word_is_filled_in() -> None:
    assert for_class("a {class_word} nods in the kitchen", "woman") == "a woman nods in the kitchen"
    assert for_class("A {class_word} nods", "old man") == "An old man nods"
    assert for_class("no token", "man") == "no token"


def test_several_people_are_named_in_turn_or_at_once() -> None:
    two = "a {class_word} and a {class_word} talk"
    assert for_people(two, ["woman", "old man"]) == "a woman and an old man talk"
    assert for_people("A {class_word} nods", ["old man", "woman"]) == "An old man and a woman nods"
    assert for_people("a {class_word} nods", ["old man", "woman"], together=False) == "an old man nods"
    assert for_people(two, ["woman"]) == "a woman and a woman talk"
    assert for_people("no token", ["man", "woman"]) == "no token"


def test_smaller_counts_take_the_first_prompts_and_larger_ones_are_rejected() -> None:
    all_prompts = load_prompts(Prompts(name="face-world"))
    subset = load_prompts(Prompts(name="face-world", training=2, heldout=3))
    assert subset == all_prompts[:2] + all_prompts[20:23]
    with pytest.raises(RecipeError, match=r"prompts\.training = 21, but the set face-world has 20"):
        load_prompts(Prompts(name="face-world", training=21))
    with pytest.raises(RecipeError, match="face-wrld") as caught:
        load_prompts(Prompts(name="face-wrld"))
    assert all(name in caught.value.action for name in shipped())


def test_answers_are_read_as_json_or_line_by_line() -> None:
    first = "A {class_word} runs up a hill."
    second = "A {class_word} opens the red door."
    assert usable(json.dumps([first, second])) == [first, second]
    assert usable(f"Sure, here they are:\n```json\n{json.dumps([first])}\n```") == [first]
    assert usable(f'1. {first}\n2) "{second}"\n- {first}\nHope that helps!') == [first, second]
    assert usable(json.dumps(["A person runs up a hill."])) == [first]
    unusable = ["A man runs.", "A {class_word} and a {class_word} meet.", "A {name} waves at {class_word}.", "x" * 500]
    assert usable(json.dumps([*unusable, 3])) == []
    about_the_request = [
        'For the second sentence, write "a {class_word}" first.',
        "Here is a list of what the {class_word}: one sentence each",
        "Make {class_word} files in a folder (videos) of the disk",
        "All of these show the {class_word}.",
    ]
    assert usable("\n".join(about_the_request)) == []


def test_every_bundled_prompt_passes_the_usability_filter() -> None:
    for name in shipped():
        sets = Prompts(name=name)
        texts = [prompt.text for prompt in load_prompts(sets)]
        assert usable(json.dumps(texts)) == texts


def test_sampling_continues_until_there_are_enough_distinct_prompts() -> None:
    requests = []

    def ask(request: str, seed: int) -> str:
        requests.append(request)
        return json.dumps([f"A {{class_word}} does thing number {n // 2}." for n in range(7 * seed, 7 * seed + 20)])

    texts = sample_texts(ask, 22, "model")
    assert len(set(texts)) == len(texts) == 22
    assert texts[0] not in requests[0]
    assert texts[0] in requests[1]  # The request lists the earlier prompts.


class ChatServer(BaseHTTPRequestHandler):
    """A fake chat completions server that responds to the first request of each test with 503."""

    seen: list[dict[str, Any]]
    answers = True

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.seen.append({"path": self.path, **body})
        count = int(re.search(r"Write (\d+)", body["messages"][0]["content"]).group(1))  # type: ignore[union-attr]
        batch = len(self.seen)
        prompts = [f"A {{class_word}} jumps over puddle {batch} times {n}." for n in range(count)]
        content = json.dumps(prompts) if self.answers else "I cannot help with that."
        message = {"role": "assistant", "content": content}
        choice = {"index": 0, "finish_reason": "stop", "message": message}
        reply = json.dumps({"id": "1", "object": "chat.completion", "created": 0, "model": "m", "choices": [choice]})
        self.send_response(503 if batch == 1 else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply.encode())

    def log_message(self, *_: Any) -> None:
        """Suppress the request log."""


@pytest.fixture
def chat() -> Iterator[tuple[str, type[ChatServer]]]:
    class Handler(ChatServer):
        seen: list[dict[str, Any]] = []  # noqa: RUF012

    server = HTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}/v1", Handler
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.mark.process_timing
def test_prompts_come_from_an_openai_compatible_server(chat: tuple[str, type[ChatServer]]) -> None:
    url, handler = chat
    prompts = load_prompts(Prompts(source="openai", url=url, model="writer", training=20, heldout=3))
    assert [p.split for p in prompts] == ["training"] * 20 + ["heldout"] * 3
    assert len({p.text for p in prompts}) == 23
    assert {request["path"] for request in handler.seen} == {"/v1/chat/completions"}
    assert {request["model"] for request in handler.seen} == {"writer"}
    assert len(handler.seen) == 3  # One retried request, then two batches.


@pytest.mark.process_timing
def test_a_server_with_unusable_responses_is_reported(chat: tuple[str, type[ChatServer]]) -> None:
    url, handler = chat
    handler.answers = False
    with pytest.raises(RecipeError, match=r"writer gave 0 usable prompts of 2; .*I cannot help"):
        load_prompts(Prompts(source="openai", url=url, model="writer", training=1, heldout=1))
    with pytest.raises(RecipeError, match=r"needs prompts\.url"):
        load_prompts(Prompts(source="openai"))


def test_an_unreachable_server_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("magicid.clips.prompt_models._RETRIES", 0)
    with pytest.raises(RecipeError, match=r"prompts\.url http://127\.0\.0\.1:9/v1 failed"):
        load_prompts(Prompts(source="openai", url="http://127.0.0.1:9/v1", model="writer"))


def test_a_weak_or_missing_local_model_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    from magicid.world.text_encoders import llama_tokenizer

    torch.manual_seed(0)
    tokens = llama_tokenizer(["a", "person", "jumps"])
    tokens.save_pretrained(tmp_path)
    config = LlamaConfig(
        vocab_size=len(tokens),
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
        max_position_embeddings=4096,
        bos_token_id=1,
        eos_token_id=2,
        pad_token_id=3,
    )
    LlamaForCausalLM(config).save_pretrained(tmp_path)
    monkeypatch.setattr("magicid.clips.prompt_models._NEW_TOKENS", 16)
    with pytest.raises(RecipeError, match="gave 0 usable prompts of 2") as caught:
        load_prompts(Prompts(source="transformers", model=str(tmp_path), training=1, heldout=1))
    assert "stronger" in caught.value.action
    with pytest.raises(RecipeError, match="is not a language model folder"):
        load_prompts(Prompts(source="transformers", model=str(tmp_path / "absent")))


def test_prompts_come_from_a_local_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A tiny model cannot write prompts, so only its `generate` method is replaced."""
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    from magicid.world.text_encoders import llama_tokenizer

    tokens = llama_tokenizer(["a", "person", "jumps"])
    tokens.chat_template = "{{ messages[0]['content'] }}"
    tokens.save_pretrained(tmp_path)
    config = LlamaConfig(
        vocab_size=len(tokens),
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
        max_position_embeddings=4096,
        bos_token_id=1,
        eos_token_id=2,
        pad_token_id=3,
    )
    LlamaForCausalLM(config).save_pretrained(tmp_path)
    requests = []

    def generate(self: Any, input_ids: torch.Tensor, **_: Any) -> torch.Tensor:
        requests.append(tokens.decode(input_ids[0], skip_special_tokens=True))
        text = json.dumps(["A {class_word} jumps in the rain.", "A {class_word} runs in the sun."])
        answer = tokens(text, add_special_tokens=False, return_tensors="pt").input_ids
        return torch.cat([input_ids, answer], dim=1)

    monkeypatch.setattr(LlamaForCausalLM, "generate", generate)
    prompts = load_prompts(Prompts(source="transformers", model=str(tmp_path), training=1, heldout=1))
    assert [p.text for p in prompts] == ["A {class_word} jumps in the rain.", "A {class_word} runs in the sun."]
    assert "JSON list of 2 strings" in requests[0]
