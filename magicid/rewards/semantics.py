"""The prompt reward (R_sem in the paper): a vision-language model's rating of how well a clip follows its prompt.

The paper asks the model for a number from 1 to 10. Most clips would tie on such integers, so this module computes the
expected rating from the model's probabilities for the ten possible answers.

Small models cannot give useful ratings, but they can say whether a video shows something. With
`rewards.semantics_question = "shows"`, the reward is therefore based on the probability of "yes". In a test with four
photographs and their labels, SmolVLM-256M preferred the correct label in 12 of 12 comparisons with the yes/no question,
but in only 4 of 12 with ratings. Qwen2.5-VL-7B has not been tested, so it uses ratings, as in the paper.

Source: MagicID, the semantics reward.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import jinja2
import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from magicid.errors import RewardError
from magicid.models._complete_weights import load_complete
from magicid.models.tokenizers import as_written
from magicid.rewards.frames import checked_frames, evenly_spaced

RATING_QUESTION = (
    'On a scale from 1 to 10, how well does this video match the prompt: "{prompt}"? Answer with one number.'
)
RATINGS = tuple(range(1, 11))
SHOWS_QUESTION = 'Does this video show "{prompt}"? Answer yes or no.'
YES = ("Yes", "yes")
NO = ("No", "no")

_FACE_WORLD_PATCH = 8  # pixels; every published Qwen2-VL has patches of 14

Tokens = tuple[int, ...]


class SemanticsReward:
    """Rates clips against their prompts with a vision-language model. Create it with `from_pretrained`.

    Args:
        model: a transformers image-text-to-text model.
        processor: the model's processor, whose chat template must support videos or images.
        frames: the maximum number of frames to show the model.
        question: `rating` asks for a number from 1 to 10, and `shows` asks for yes or no.
    """

    def __init__(
        self, model: Any, processor: Any, frames: int = 8, question: Literal["rating", "shows"] = "rating"
    ) -> None:
        self.model = model.eval()
        self.processor = processor
        self.frames = frames
        self.question = question
        possible = RATINGS if question == "rating" else (*YES, *NO)
        self.answers = answer_tokens(processor.tokenizer, possible, _before_answers(processor))
        if hasattr(getattr(processor, "video_processor", None), "cap_pixels_per_frame"):
            # Qwen2-VL's processor warns unless this is set. The cap affects only clips of 200 or more 1280x704 frames.
            processor.video_processor.cap_pixels_per_frame = True
        if hasattr(processor.image_processor, "do_image_splitting"):
            # Send each frame as one image, without 16 extra crops.
            processor.image_processor.do_image_splitting = False
        self._limits_logits = "logits_to_keep" in inspect.signature(model.forward).parameters

    @classmethod
    def from_pretrained(
        cls,
        folder: str | Path,
        *,
        frames: int = 8,
        device: str = "cpu",
        dtype: torch.dtype | None = None,
        question: Literal["rating", "shows"] = "rating",
    ) -> SemanticsReward:
        """Load the model from a transformers folder with safetensors weights, without downloading anything.

        Args:
            folder: a folder that AutoProcessor and AutoModelForImageTextToText can load.
            frames: the maximum number of evenly spaced frames to show the model.
            device: a torch device. `meta` checks the folder without keeping its weights in memory.
            dtype: the dtype of the weights. None selects bfloat16 on a GPU and float32 on a CPU.
            question: `rating` asks for a number from 1 to 10, and `shows` asks for yes or no.

        Raises:
            RewardError: the folder cannot be loaded, or its processor passes no images to the model.
        """
        from transformers import AutoModelForImageTextToText, AutoProcessor
        from transformers.utils import logging

        folder = Path(folder).expanduser()
        action = "put a vision-language model with its processor there, or point the recipe at another folder"
        if not folder.is_dir():  # Otherwise transformers would treat the path as a Hub model id.
            raise RewardError(f"no vision-language model folder {folder}", action)
        logging.disable_progress_bar()
        chosen = dtype or (torch.bfloat16 if device.startswith("cuda") else torch.float32)
        try:
            processor = AutoProcessor.from_pretrained(folder, local_files_only=True)
            processor.tokenizer = as_written(processor.tokenizer, folder)
            placement = {"device_map": device, "use_kernels": False} if device == "meta" else {}
            model = load_complete(
                AutoModelForImageTextToText,
                folder,
                dtype=chosen,
                use_safetensors=True,
                local_files_only=True,
                **placement,
            )
            # Check that images reach the model.
            question_inputs(processor, np.zeros((2, 64, 64, 3), np.uint8), "What is this?", 1, 2)
            return cls(model.to(device), processor, frames, question)
        except Exception as error:
            raise RewardError(f"cannot load the vision-language model {folder}: {error}", action) from error

    @torch.no_grad()
    def score(self, frames_FHWC: NDArray[np.uint8], prompt: str, fps: float) -> float:
        """Return how well a clip follows its prompt, from 1 to 10.

        This is the model's expected rating or, for a yes/no question, 1 + 9 * P("yes").

        Args:
            frames_FHWC: uint8 RGB (F, H, W, 3).
            prompt: what the clip should show.
            fps: frames per second of the clip.

        Raises:
            RewardError: the frames have the wrong shape or dtype, or the model fails or returns non-finite values.
        """
        frames = checked_frames(frames_FHWC)
        try:
            question = RATING_QUESTION if self.question == "rating" else SHOWS_QUESTION
            inputs = rating_inputs(self.processor, frames, prompt, fps, self.frames, question)
            log_probs = self._log_probs(inputs)
        except Exception as error:
            raise RewardError(f"the vision-language model failed: {error}", "check its folder and the clip") from error
        if self.question == "rating":
            return expected_rating(log_probs, self.answers)
        yes = answer_probabilities(log_probs, self.answers)[: len(YES)].sum()
        return float(RATINGS[0] + (RATINGS[-1] - RATINGS[0]) * yes)

    @torch.no_grad()
    def answer(self, frames_FHWC: NDArray[np.uint8], question: str, fps: float, tokens: int = 64) -> str:
        """Ask the model a question about a clip, and return its greedily decoded answer as one line.

        Args:
            frames_FHWC: uint8 RGB (F, H, W, 3).
            fps: frames per second of the clip.
            tokens: the maximum length of the answer, in tokens.

        Raises:
            RewardError: the frames have the wrong shape or dtype, or the model fails.
        """
        frames = checked_frames(frames_FHWC)
        try:
            return self._generate(question_inputs(self.processor, frames, question, fps, self.frames), tokens)
        except Exception as error:
            raise RewardError(f"the vision-language model failed: {error}", "check its folder and the clip") from error

    @torch.no_grad()
    def complete(self, photo_HWC: NDArray[np.uint8], question: str, opening: str, tokens: int = 32) -> str:
        """Ask about an RGB photo (H, W, 3), and return up to `tokens` tokens that continue the answer's `opening`.

        Raises:
            RewardError: the model fails.
        """
        try:
            return self._generate(photo_inputs(self.processor, photo_HWC, question, opening), tokens)
        except Exception as error:
            raise RewardError(f"the vision-language model failed: {error}", "check its folder and the photo") from error

    def _generate(self, inputs: Mapping[str, Tensor], tokens: int) -> str:
        device = next(self.model.parameters()).device
        on_device = {name: tensor.to(device) for name, tensor in inputs.items()}
        (sequence,) = self.model.generate(**on_device, max_new_tokens=tokens, do_sample=False)
        generated = sequence[inputs["input_ids"].shape[1] :]
        return " ".join(self.processor.tokenizer.decode(generated, skip_special_tokens=True).split())

    def _log_probs(self, inputs: Mapping[str, Tensor]) -> dict[Tokens, NDArray[np.float64]]:
        """Return the next-token log-probabilities that are needed to score every possible answer.

        The result maps each incomplete answer (a token prefix, including the empty one) to log-probabilities over the
        vocabulary. Only the longest prefixes need a forward pass, because that pass also yields the logits of their
        shorter prefixes. Ratings need one pass, for the "1" of "10".
        """
        device = next(self.model.parameters()).device
        result: dict[Tokens, NDArray[np.float64]] = {}
        for prefix in _longest_prefixes(self.answers):
            extended = {name: tensor.to(device) for name, tensor in _extended(inputs, prefix).items()}
            count = len(prefix) + 1
            keep = {"logits_to_keep": count} if self._limits_logits else {}
            extended |= _face_world_positions(self.model, extended)
            logits = self.model(**extended, use_cache=False, **keep).logits[0, -count:]
            rows = logits.double().log_softmax(-1).cpu().numpy()
            for length, row in enumerate(rows):
                result.setdefault(prefix[:length], row)
        return result


def _face_world_positions(model: Any, inputs: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the `position_ids` (3, 1, tokens) with which the face world's model was trained, or nothing for others.

    Its text continues after the video's largest row or column. From version 5.26 on, transformers also counts the
    video's length, which is the largest of the three only for tiny frames.
    """
    config = model.config
    is_face_world = config.model_type == "qwen2_vl" and config.vision_config.patch_size == _FACE_WORLD_PATCH
    if not (is_face_world and "video_grid_thw" in inputs):
        return {}
    positions, _ = model.model.get_rope_index(**inputs)
    last = int((inputs["input_ids"][0] == config.video_token_id).nonzero().max())
    positions[:, :, last + 1 :] += int(positions[1:, 0, last].max() + 1 - positions[0, 0, last + 1])
    return {"position_ids": positions}


def rating_inputs(
    processor: Any,
    frames_FHWC: NDArray[np.uint8],
    prompt: str,
    fps: float,
    frames: int = 8,
    question: str = RATING_QUESTION,
) -> dict[str, Tensor]:
    """Fill the prompt into `question`, and return the model's inputs for it (see `question_inputs`)."""
    return question_inputs(processor, frames_FHWC, question.format(prompt=prompt), fps, frames)


def question_inputs(
    processor: Any, frames_FHWC: NDArray[np.uint8], question: str, fps: float, frames: int
) -> dict[str, Tensor]:
    """Build the model's inputs (batch size 1) for a question about a clip, with the processor's chat template.

    A template without video support silently drops videos, so such a model gets the frames as images instead.

    Args:
        processor: the vision-language model's processor.
        frames_FHWC: uint8 RGB (F, H, W, 3).
        fps: frames per second of the clip.
        frames: the number of evenly spaced frames to show.

    Raises:
        RewardError: the template supports neither videos nor images.
    """

    def render(*media: dict[str, str]) -> str:
        messages = [{"role": "user", "content": [*media, {"type": "text", "text": question}]}]
        return str(processor.apply_chat_template(messages, tokenize=False, add_generation_prompt=True))

    shown = evenly_spaced(len(frames_FHWC), frames)
    text = text_only = render()
    if getattr(processor, "video_processor", None) is not None:
        with suppress(jinja2.TemplateError):  # Some templates without video support raise this.
            text = render({"type": "video"})
    if text == text_only:
        pictures = list(frames_FHWC[shown])
        if all(np.array_equal(picture, pictures[0]) for picture in pictures):  # One image is enough for a static clip.
            pictures = pictures[:1]
        text = render(*[{"type": "image"}] * len(pictures))
        if text == text_only:
            raise RewardError("the model's chat template supports neither videos nor images", "use another model")
        return _with_pixels(processor(text=[text], images=[pictures], return_tensors="pt"))
    step = (len(frames_FHWC) - 1) / (len(shown) - 1) if len(shown) > 1 else 1.0
    metadata = {
        "total_num_frames": len(shown),
        "fps": fps / step,
        "frames_indices": list(range(len(shown))),
        "duration": len(shown) * step / fps,
        "width": frames_FHWC.shape[2],
        "height": frames_FHWC.shape[1],
    }
    return _with_pixels(
        processor(
            text=[text],
            videos=[np.ascontiguousarray(frames_FHWC[shown])],
            video_metadata=[metadata],
            do_sample_frames=False,
            return_tensors="pt",
        )
    )


def photo_inputs(processor: Any, photo_HWC: NDArray[np.uint8], question: str, opening: str) -> dict[str, Tensor]:
    """Build the model's inputs (batch size 1) for a question about one image, whose answer starts with `opening`."""
    image = {"type": "image", "image": Image.fromarray(photo_HWC)}
    messages = [
        {"role": "user", "content": [image, {"type": "text", "text": question}]},
        {"role": "assistant", "content": [{"type": "text", "text": opening}]},
    ]
    return _with_pixels(
        processor.apply_chat_template(
            messages, continue_final_message=True, tokenize=True, return_dict=True, return_tensors="pt"
        )
    )


def _with_pixels(inputs: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the inputs as a dict. Raises RewardError if they contain no pixel values."""
    if not any(name.startswith("pixel_values") for name in inputs):
        raise RewardError("the model's processor drops the images", "use another model")
    return dict(inputs)


def answer_tokens(tokenizer: Any, possible: Sequence[object] = RATINGS, before: str = "") -> list[Tokens]:
    """Tokenize each possible answer ("1" to "10" by default), preceded by `before`.

    Raises RewardError if an answer has no tokens or two answers have the same tokens.
    """
    answers = [tuple(tokenizer(f"{before}{answer}", add_special_tokens=False)["input_ids"]) for answer in possible]
    if len(set(answers)) < len(possible) or () in answers:
        answer_range = f"{possible[0]} to {possible[-1]}"
        raise RewardError(
            f"the tokenizer cannot tell the answers {answer_range} apart", "use another vision-language model"
        )
    return answers


def _before_answers(processor: Any) -> str:
    """Return the text that the chat template puts between the generation prompt and the answer: "" or a space."""
    question = {"role": "user", "content": [{"type": "text", "text": "?"}]}
    answer = {"role": "assistant", "content": [{"type": "text", "text": "Yes"}]}
    prompt_text = processor.apply_chat_template([question], tokenize=False, add_generation_prompt=True)
    full_text = processor.apply_chat_template([question, answer], tokenize=False)
    return str(full_text[len(prompt_text) :]).partition("Yes")[0] if full_text.startswith(prompt_text) else ""


def answer_probabilities(log_probs: Mapping[Tokens, NDArray[Any]], answers: Sequence[Tokens]) -> NDArray[np.float64]:
    """Return the probability of each complete answer, normalised over `answers`.

    An answer's probability is the product of its tokens' conditional probabilities, minus the probability of continuing
    into a longer answer. If "10" is one token, nothing is subtracted. If it is two tokens:

        P(answer 10) = P("1") * P("0" | "1")
        P(answer 1) = P("1") * (1 - P("0" | "1"))

    Args:
        log_probs: maps each incomplete answer (a token prefix, including the empty one) to the next token's
            log-probabilities over the vocabulary.
        answers: distinct token sequences.

    Raises:
        RewardError: the probabilities are not finite, or all answers have probability 0.
    """
    sequence_log_probs = np.array(
        [sum(float(log_probs[answer[:i]][token]) for i, token in enumerate(answer)) for answer in answers]
    )
    if (
        np.isnan(sequence_log_probs).any()
        or not sequence_log_probs.max() > -np.inf
        or sequence_log_probs.max() == np.inf
    ):
        raise RewardError("the vision-language model gives no rating a finite probability", "check its folder")
    probabilities = np.exp(sequence_log_probs - sequence_log_probs.max())
    for short in sorted(range(len(answers)), key=lambda i: -len(answers[i])):
        longer = [
            i
            for i, other in enumerate(answers)
            if len(other) > len(answers[short]) and _is_prefix(answers[short], other)
        ]
        probabilities[short] = max(0.0, probabilities[short] - probabilities[longer].sum())
    return np.asarray(probabilities / probabilities.sum())


def expected_rating(log_probs: Mapping[Tokens, NDArray[Any]], answers: Sequence[Tokens]) -> float:
    """Return the mean of the ratings 1 to 10, weighted by the model's probability of answering with each.

    `answers` must hold the tokens of the ratings in ascending order. `answer_probabilities` describes `log_probs`.
    """
    return float(answer_probabilities(log_probs, answers) @ np.array(RATINGS, dtype=np.float64))


def _is_prefix(short: Tokens, long: Tokens) -> bool:
    return long[: len(short)] == short


def _longest_prefixes(answers: Sequence[Tokens]) -> list[Tokens]:
    """Return the fewest token sequences whose prefixes include every incomplete answer.

    For example, the answers (1,), (2,) and (1, 0) give [(1,)].
    """
    prefixes = {answer[:length] for answer in answers for length in range(len(answer))}
    return sorted(b for b in prefixes if not any(b != other and _is_prefix(b, other) for other in prefixes))


def _extended(inputs: Mapping[str, Tensor], tokens: Tokens) -> dict[str, Tensor]:
    """Return the inputs with `tokens` appended as text, extending the masks to match."""
    shape = inputs["input_ids"].shape
    result = dict(inputs)
    for name, tensor in inputs.items():
        if tokens and tensor.shape == shape:
            fill = {"input_ids": list(tokens), "attention_mask": [1] * len(tokens)}.get(name, [0] * len(tokens))
            result[name] = torch.cat([tensor, tensor.new_tensor([fill])], dim=1)
    return result
