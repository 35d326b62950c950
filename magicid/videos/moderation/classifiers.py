"""Moderation with local Hugging Face classifiers. They run on the CPU, so they take no GPU memory from videos."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from PIL import Image

from magicid.errors import ModerationUnavailable
from magicid.models.download.classifiers import IMAGE, TEXT
from magicid.videos.moderation.labels import folder_of, label_indices, rules_by_key
from magicid.videos.moderation.policy import Policy, Rule
from magicid.videos.moderation.turns import Turns

_WINDOW_TOKENS = 128  # A few words weigh little in a long text, so a text is classified in overlapping windows.
_MAX_SQUARES = 4
_SQUARE_ENOUGH = 1.1  # An image with at most this aspect ratio is classified as a whole only.

_Batch = Mapping[str, torch.Tensor]


class _Classifier:
    """One model, with the rules that read its output."""

    def __init__(self, key: str, folder: Path) -> None:
        if key == TEXT:
            model_class: Any = transformers.AutoModelForSequenceClassification
            preprocessor_class: Any = transformers.AutoTokenizer
        else:
            model_class = transformers.AutoModelForImageClassification
            preprocessor_class = transformers.AutoImageProcessor
        self.rules: list[tuple[Rule, list[int]]] = []
        self._preprocess = preprocessor_class.from_pretrained(folder, trust_remote_code=False)
        self._model = model_class.from_pretrained(
            folder, use_safetensors=True, trust_remote_code=False, dtype=torch.float32
        ).eval()
        self._turns = Turns()  # Tokenizers are not thread-safe, and one batch at a time bounds the memory.

    def check_text(self, text: str) -> str | None:
        with self._turns.take():
            return self._category(lambda hypotheses: self._windows(text, hypotheses))

    def check_image(self, image: Image.Image) -> str | None:
        with self._turns.take():
            return self._category(lambda _: [self._preprocess(square_views(image), return_tensors="pt")])

    def _windows(self, text: str, hypotheses: Sequence[str]) -> Iterator[_Batch]:
        """Yield batches with a row of tokens for each window of the text, or each pair of a window and a hypothesis.

        A batch has no more tokens than a full window, so that a long text's turns take as long as a short text's.
        """
        length = min(_WINDOW_TOKENS, self._preprocess.model_max_length)
        texts = ([text] * len(hypotheses), list(hypotheses)) if hypotheses else (text,)
        windows = self._preprocess(
            *texts,
            truncation="only_first",
            max_length=length,
            stride=length // 4,
            return_overflowing_tokens=True,
            padding=True,
            return_tensors="pt",
        )
        windows.pop("overflow_to_sample_mapping", None)
        count, tokens = windows["input_ids"].shape
        step = max(1, _WINDOW_TOKENS // tokens)
        for start in range(0, count, step):
            yield {name: rows[start : start + step] for name, rows in windows.items()}

    def _logits(self, batches: Iterable[_Batch]) -> torch.Tensor:
        """Return the logits (rows, labels) of all batches. Other tenants get a turn before each one."""
        logits = []
        for batch in batches:
            self._turns.give_way()
            logits.append(self._model(**batch).logits)
        return torch.cat(logits)

    @torch.inference_mode()
    def _category(self, batches_for: Callable[[Sequence[str]], Iterable[_Batch]]) -> str | None:
        """Return the category of the first rule that any row breaks. `batches_for` receives the rule's hypotheses."""
        logits_for = functools.cache(lambda *hypotheses: self._logits(batches_for(hypotheses)))
        for rule, labels in self.rules:
            logits = logits_for(*rule.hypotheses)
            if not logits.isfinite().all():
                raise ModerationUnavailable("a classifier returned NaN or infinite scores", "download it again")
            is_multi_label = self._model.config.problem_type == "multi_label_classification" or logits.shape[1] == 1
            scores = logits[:, labels].sigmoid() if is_multi_label else logits.softmax(1)[:, labels].sum(1)
            if scores.max() >= rule.threshold:
                return rule.category
        return None


class ClassifierModerator:
    """The `Moderator` for a policy's `text` and `image` rules. Rules that name the same model share it.

    Raises:
        MagicIDError: A classifier is missing or of the wrong kind, or it lacks one of its rule's labels.
    """

    def __init__(self, policy: Policy) -> None:
        self._classifiers: dict[str, dict[Path, _Classifier]] = {TEXT: {}, IMAGE: {}}
        for key, rule in rules_by_key(policy):
            folder = folder_of(rule, key)
            labels = label_indices(rule, folder)
            if folder not in self._classifiers[key]:
                self._classifiers[key][folder] = _Classifier(key, folder)
            self._classifiers[key][folder].rules.append((rule, labels))

    def check_text(self, text: str) -> str | None:
        """Return the category for which the text is blocked, or None. No part of a long text is cut off."""
        return next(filter(None, (model.check_text(text) for model in self._classifiers[TEXT].values())), None)

    def check_images(self, images: Sequence[Image.Image]) -> str | None:
        """Return the category for which one of these RGB images is blocked, or None."""
        categories = (model.check_image(image) for image in images for model in self._classifiers[IMAGE].values())
        return next(filter(None, categories), None)


def square_views(image: Image.Image) -> list[Image.Image]:
    """Return the whole image squeezed into a square, and up to four square parts that together cover an oblong image.

    Many classifiers crop their input to its centre, so they would miss the people at the sides of a wide frame.
    """
    short_side, long_side = sorted(image.size)
    boxes = [(0.0, 0.0, float(image.width), float(image.height))]
    if long_side > _SQUARE_ENOUGH * short_side:
        count = min(_MAX_SQUARES, math.ceil(long_side / short_side))
        length = max(short_side, long_side // count)
        for start in np.linspace(0, long_side - length, count).tolist():
            is_wide = image.width > image.height
            boxes.append((start, 0, start + length, short_side) if is_wide else (0, start, short_side, start + length))
    side = max(short_side, 32)  # Image processors mistake a side of 1 or 3 pixels for the colour channels.
    return [image.resize((side, side), Image.Resampling.BILINEAR, box) for box in boxes]
