"""Prompt-following metrics from the face world's action and place classifier, which no reward uses."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from magicid.evaluation.metrics.sample import Columns, Sample, batched

if TYPE_CHECKING:
    from magicid.world.classifier import ActionPlaceClassifier


class ActionMetrics:
    """Computes `action`, `place` and `prompt_score`.

    `action` and `place` are 1 if the classifier's top prediction matches the prompt. `prompt_score` is P(action) x
    P(place) for the prompt's action and place.
    """

    columns = ("action", "place", "prompt_score")

    def __init__(self, classifier: ActionPlaceClassifier) -> None:
        self.classifier = classifier

    def measure(self, samples: Sequence[Sample]) -> list[Columns]:
        predicted = batched(lambda frames: zip(*self.classifier.predict(frames)), samples)
        return [action_columns(sample.prompt, *scores) for sample, scores in zip(samples, predicted)]


def action_columns(prompt: str, actions: np.ndarray, places: np.ndarray) -> Columns:
    """Compute the three columns from the predicted probabilities of the actions (8,) and the places (8,).

    An empty prompt gives no columns. A prompt that does not name exactly one action and one place gives only `error`.
    """
    from magicid.world.language import parse

    if not prompt:
        return {}
    action, place = parse(prompt)
    if action is None or place is None:
        return {"error": f"prompt_score: the prompt {prompt!r} names no single action and place"}
    return {
        "action": float(int(actions.argmax()) == action),
        "place": float(int(places.argmax()) == place),
        "prompt_score": float(actions[action]) * float(places[place]),
    }
