"""The prompt reward, tested with known probabilities and against brute force on a tiny Qwen2.5-VL.

A vision-language model rates from 1 to 10 how well a clip matches its prompt, and the reward is the expected rating.
`log_probs` maps the tokens of an answer so far to the log-probabilities of the next token.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch

from magicid.errors import RewardError
from magicid.models._complete_weights import load_complete
from magicid.rewards.semantics import (
    RATING_QUESTION,
    SHOWS_QUESTION,
    SemanticsReward,
    answer_probabilities,
    answer_tokens,
    expected_rating,
    photo_inputs,
    question_inputs,
    rating_inputs,
)
from tests.rewards.folders import semantics_folder

DIGITS = [(d,) for d in range(1, 10)]  # tokens 0..9 are the digits
TWO_TOKENS = [*DIGITS, (1, 0)]
ONE_TOKEN = [*DIGITS, (10,)]


def log_row(size: int = 12, **probabilities: float) -> np.ndarray:
    """Return log-probabilities for the given tokens (`t3=0.5` is token 3). All other tokens have probability 0."""
    row = np.zeros(size)
    for name, value in probabilities.items():
        row[int(name[1:])] = value
    with np.errstate(divide="ignore"):
        return np.log(row)


def test_expected_rating_when_ten_is_two_tokens() -> None:
    log_probs = {(): log_row(t1=0.4, t2=0.1, t11=0.5), (1,): log_row(t0=0.75, t11=0.25)}
    # P(1) = 0.4 * 0.25, P(2) = 0.1, P(10) = 0.4 * 0.75, normalised by 0.5; token 11 is no answer
    expected = np.zeros(10)
    expected[[0, 1, 9]] = [0.2, 0.2, 0.6]
    np.testing.assert_allclose(answer_probabilities(log_probs, TWO_TOKENS), expected, atol=1e-12)
    assert expected_rating(log_probs, TWO_TOKENS) == pytest.approx(0.2 * 1 + 0.2 * 2 + 0.6 * 10)


def test_expected_rating_when_ten_is_one_token() -> None:
    log_probs = {(): log_row(t1=0.4, t10=0.1, t11=0.5)}
    assert expected_rating(log_probs, ONE_TOKEN) == pytest.approx((0.4 * 1 + 0.1 * 10) / 0.5)


def test_a_tokenizer_that_puts_a_space_in_front() -> None:
    space = 11
    answers = [(space, *answer) for answer in TWO_TOKENS]
    log_probs = {
        (): log_row(t11=0.2, t5=0.8),
        (space,): log_row(t1=0.5, t7=0.5),
        (space, 1): log_row(t0=0.5, t3=0.5),
    }
    assert expected_rating(log_probs, answers) == pytest.approx(0.25 * 1 + 0.25 * 10 + 0.5 * 7)


@pytest.mark.parametrize("rating", range(1, 11))
def test_a_certain_answer_gives_exactly_that_rating(rating: int) -> None:
    first = "t1" if rating == 10 else f"t{rating}"
    log_probs = {(): log_row(**{first: 1.0}), (1,): log_row(**{"t0" if rating == 10 else "t11": 1.0})}
    assert expected_rating(log_probs, TWO_TOKENS) == pytest.approx(rating)


def test_vanishing_probabilities_still_give_a_rating() -> None:
    row = np.full(12, -2000.0)
    row[3] = -1000.0
    row[4] = -1000.0
    assert expected_rating({(): row, (1,): row}, TWO_TOKENS) == pytest.approx(3.5)


@pytest.mark.parametrize("value", [-np.inf, np.nan])
def test_no_probability_is_an_error_not_a_number(value: float) -> None:
    row = np.full(12, value)
    with pytest.raises(RewardError, match="no rating a finite probability"):
        expected_rating({(): row, (1,): row}, TWO_TOKENS)


@pytest.fixture(scope="module", params=[False, True], ids=["ten-in-two", "ten-in-one"])
def model(request, tmp_path_factory) -> SemanticsReward:
    folder = semantics_folder(tmp_path_factory.mktemp("models") / "vlm", ten_is_one_token=request.param)
    return SemanticsReward.from_pretrained(folder, frames=4)


@pytest.fixture(scope="module")
def frames() -> np.ndarray:
    return np.random.default_rng(0).integers(0, 256, (7, 16, 16, 3), dtype=np.uint8)


def brute_force(model: SemanticsReward, inputs) -> np.ndarray:
    """Compute each answer's probability with one forward pass per token."""
    tokenizer = model.processor.tokenizer
    result = []
    for rating in range(1, 11):
        ids = inputs["input_ids"]
        mask = inputs["attention_mask"]
        types = inputs["mm_token_type_ids"]
        probability = 1.0
        for token in tokenizer(str(rating), add_special_tokens=False)["input_ids"]:
            given = {**inputs, "input_ids": ids, "attention_mask": mask, "mm_token_type_ids": types}
            with torch.no_grad():
                probability *= float(model.model(**given).logits[0, -1].softmax(-1)[token])
            ids = torch.cat([ids, torch.tensor([[token]])], 1)
            mask = torch.cat([mask, mask[:, :1]], 1)
            types = torch.cat([types, types[:, :1] * 0], 1)
        result.append(probability)
    values = np.array(result)
    if len(model.answers[9]) == 2:
        values[0] -= values[9]
    return values / values.sum()


def test_score_is_the_expectation_over_the_models_answers(model: SemanticsReward, frames) -> None:
    inputs = rating_inputs(model.processor, frames, "a person nods", 8, 4)
    expected = brute_force(model, inputs) @ np.arange(1, 11)
    assert model.score(frames, "a person nods", 8) == pytest.approx(expected, abs=1e-4)
    assert 1 < expected < 10
    assert abs(model.score(frames, "a person jumps", 8) - expected) > 1e-4
    assert abs(model.score(255 - frames, "a person nods", 8) - expected) > 1e-4


def test_the_question_goes_through_the_chat_template(model: SemanticsReward, frames) -> None:
    inputs = rating_inputs(model.processor, frames, "a person nods", 8, 4)
    text = model.processor.tokenizer.decode(inputs["input_ids"][0])
    pads = "<|video_pad|>" * 8  # 4 frames in twos, 16 px in patches of 4 merged by twos: 2 * 2 * 2
    question = RATING_QUESTION.format(prompt="a person nods")
    assert text == (
        f"<|im_start|>user\n<|vision_start|>{pads}<|vision_end|>{question}<|im_end|>\n<|im_start|>assistant\n"
    )
    shown = rating_inputs(model.processor, frames[[0, 2, 4, 6]], "a person nods", 4, 4)
    assert torch.equal(shown["pixel_values_videos"], inputs["pixel_values_videos"])


def test_qwen_gets_a_photo_as_one_image_and_continues_the_answer(model: SemanticsReward, frames) -> None:
    inputs = photo_inputs(model.processor, frames[0], "Where?", "It is")
    assert model.processor.tokenizer.decode(inputs["input_ids"][0]) == (
        f"<|im_start|>user\n<|vision_start|>{'<|image_pad|>' * 4}<|vision_end|>Where?<|im_end|>\n"
        "<|im_start|>assistant\nIt is"
    )
    assert inputs["image_grid_thw"].tolist() == [[1, 4, 4]]
    assert model.complete(frames[0], "Where?", "It is", 8) != model.complete(frames[1], "Where?", "It is", 8)


def test_the_token_count_of_ten_follows_the_tokenizer(model: SemanticsReward, request) -> None:
    lengths = [len(answer) for answer in answer_tokens(model.processor.tokenizer)]
    assert lengths == [1] * 9 + [2 if "ten-in-two" in request.node.name else 1]


def test_yes_or_no_is_asked_on_the_same_scale(model: SemanticsReward, frames) -> None:
    yes_no_model = SemanticsReward(model.model, model.processor, 4, question="shows")
    inputs = rating_inputs(model.processor, frames, "a person nods", 8, 4, SHOWS_QUESTION)
    with torch.no_grad():
        probabilities = answer_probabilities(
            yes_no_model._log_probs(inputs), yes_no_model.answers
        )  # of Yes, yes, No, no
    assert yes_no_model.score(frames, "a person nods", 8) == pytest.approx(1 + 9 * probabilities[:2].sum(), abs=1e-4)


class PictureProcessor:
    """A fake processor whose chat template silently drops unsupported content types."""

    def __init__(self, *known: str) -> None:
        self.known = ("text", *known)

    def apply_chat_template(self, messages: list, **_: object) -> str:
        parts = [part for part in messages[0]["content"] if part["type"] in self.known]
        return "".join(part.get("text", f"<{part['type']}>") for part in parts)

    def __call__(self, text: list[str], images: list, return_tensors: str) -> dict:
        return {"text": text, "pixel_values": images} if "blind" not in self.known else {"text": text}


def test_a_model_without_videos_is_shown_pictures(frames) -> None:
    inputs = question_inputs(PictureProcessor("image"), frames, "What is this?", 8, 3)
    assert inputs["text"] == ["<image><image><image>What is this?"]
    np.testing.assert_array_equal(inputs["pixel_values"], [frames[[0, 3, 6]]])
    photo = question_inputs(PictureProcessor("image"), np.repeat(frames[:1], 7, axis=0), "What is this?", 8, 3)
    assert photo["text"] == ["<image>What is this?"]
    with pytest.raises(RewardError, match="supports neither videos nor images"):
        question_inputs(PictureProcessor(), frames, "What is this?", 8, 3)
    video_template = question_inputs(PictureProcessor("image", "video"), frames, "What is this?", 8, 3)
    assert video_template["text"] == ["<image><image><image>What is this?"], "it has no video processor"
    with pytest.raises(RewardError, match="drops the images"):
        question_inputs(PictureProcessor("image", "blind"), frames, "What is this?", 8, 3)


def test_an_unusable_folder_is_rejected(tmp_path) -> None:
    with pytest.raises(RewardError, match="no vision-language model folder"):
        SemanticsReward.from_pretrained(tmp_path / "absent")
    with pytest.raises(RewardError, match="cannot load the vision-language model"):
        SemanticsReward.from_pretrained(tmp_path)


@pytest.mark.parametrize("device", ["meta", "cpu"])
def test_a_check_on_the_meta_device_never_holds_the_weights(tmp_path, monkeypatch, device) -> None:
    loaded_on = []

    def load_and_record(*arguments, **options):
        model = load_complete(*arguments, **options)
        loaded_on.append(model.device.type)
        return model

    monkeypatch.setattr("magicid.rewards.semantics.load_complete", load_and_record)
    SemanticsReward.from_pretrained(semantics_folder(tmp_path / "vlm"), device=device)
    assert loaded_on == [device]


def test_frames_of_the_wrong_dtype_are_rejected(model: SemanticsReward) -> None:
    with pytest.raises(RewardError, match="uint8 RGB"):
        model.score(np.zeros((2, 8, 8, 3)), "a person nods", 8)


def test_loading_prints_nothing(tmp_path, capfd) -> None:
    folder = semantics_folder(tmp_path / "vlm")
    capfd.readouterr()
    SemanticsReward.from_pretrained(folder)
    assert capfd.readouterr() == ("", "")


def test_the_model_is_told_the_frame_rate_of_the_frames_that_it_sees(model) -> None:
    inputs = rating_inputs(model.processor, np.zeros((7, 16, 16, 3), np.uint8), "a person nods", fps=8, frames=4)
    # Every second frame is shown, and Qwen joins two shown frames into one step of its grid.
    assert float(inputs["second_per_grid_ts"][0]) == 2 * 2 / 8


@pytest.mark.parametrize("size", [(480, 832), (704, 1280)])
def test_the_cap_on_a_frames_pixels_changes_no_input_of_the_recipes(model, size) -> None:
    video = model.processor.video_processor
    assert video.cap_pixels_per_frame is True
    published = {"shortest_edge": 56 * 56, "longest_edge": 12_845_056}
    clip = np.zeros((8, *size, 3), np.uint8)
    capped, uncapped = (video([clip], size=published, cap_pixels_per_frame=cap) for cap in (True, False))
    assert np.array_equal(capped["video_grid_thw"], uncapped["video_grid_thw"])
