"""Metrics that check whether a clip shows the action and the place that its prompt names.

They use a classifier from the face world, the synthetic cartoon dataset for CPU runs. No reward uses that classifier.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from magicid.evaluation.metrics.sample import Columns, Sample, run_in_batches

if TYPE_CHECKING:
    from magicid.world.classifier import ActionPlaceClassifier


class ActionMetrics:
    """Measures whether clips show the action and the place that their prompts name.

    The columns `action` and `place` are 1 if the classifier's top prediction matches the prompt, and 0 otherwise. The
    column `prompt_score` is P(the prompt's action) x P(the prompt's place).
    """

    columns = ("action", "place", "prompt_score")

    def __init__(self, classifier: ActionPlaceClassifier) -> None:
        self.classifier = classifier

    def measure(self, samples: Sequence[Sample]) -> list[Columns]:
        predicted = run_in_batches(lambda frames: zip(*self.classifier.predict(frames)), samples)
        return [action_columns(sample.prompt, *scores) for sample, scores in zip(samples, predicted)]


def action_columns(prompt: str, actions: np.ndarray, places: np.ndarray) -> Columns:
    """Compute a clip's `action`, `place` and `prompt_score` metrics from the classifier's predictions.

    If the prompt is empty, the result is empty. If the prompt does not name exactly one action and one place, the
    result contains only an `error` entry.

    Args:
        actions: The predicted probability of each of the 8 actions.
        places: The predicted probability of each of the 8 places.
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
