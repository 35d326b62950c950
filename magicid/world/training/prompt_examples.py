"""Training data for the prompt rating model: clips, questions about them, and rule-based target answers.

The target rating is 10 if both the action and the place match the prompt, 4 if only one matches, and 1 if neither does.
If both match but the clip freezes halfway, the rating is 7. A clip without an action counts as the wrong action for
every prompt that names one.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid.rewards.semantics import RATING_QUESTION
from magicid.world.language import ACTIONS, CLASS_WORDS, PLACES, STILL, VARIANTS, caption
from magicid.world.prompt_model import DESCRIBE
from magicid.world.training.clip_pool import ClipPool
from magicid.world.training.degradation import degrade, fold_frames, unfold_frames
from magicid.world.training.prompt_batches import IGNORE

STILL_CLASS = len(ACTIONS)
# The mean and standard deviation of x, y, yaw, pitch, roll, scale and mouth in rendered clips.
POSE_MEAN = np.array([24.0, 23.2, 0.0, 0.0, 0.0, 1.0, 0.1], dtype=np.float32)
POSE_SPREAD = np.array([3.5, 2.2, 0.39, 0.23, 0.11, 0.1, 0.21], dtype=np.float32)


@dataclass
class Examples:
    """A training batch of B clips, each with three questions, their answers and the clip's ground truth.

    The questions are for the prompt rating model. Each asks it either to rate how well the clip matches a prompt, or
    to describe the clip.

    ``pose`` (B, F, 7) holds each frame's head pose, standardized with POSE_MEAN and POSE_SPREAD. ``asked`` (B, 3, 2)
    holds the action index and the place index that each question names. The action index is STILL_CLASS if the question
    names no action. Both indices are IGNORE if the question asks for a description instead of a rating.
    """

    frames: NDArray[np.uint8]
    texts: list[list[str]]
    answers: list[list[str]]
    actions: NDArray[np.int64]
    places: NDArray[np.int64]
    pose: NDArray[np.float32]
    asked: NDArray[np.int64]


def question(prompt: str) -> str:
    """Return the user message that asks the model to rate a clip against ``prompt``."""
    return RATING_QUESTION.format(prompt=prompt)


def rating(shown: tuple[int, int], asked: tuple[int, int], *, stops: bool = False) -> int:
    """Return the rating (1..10) that the model should give to a clip for a prompt.

    If the prompt names no action, a moving clip rates almost as high as a still clip.

    Args:
        shown: The action index and place index of the clip. An action of -1 means no action.
        asked: The action index and place index that the prompt names.
        stops: Whether the clip freezes halfway.
    """
    if asked[0] == STILL:
        return (10 if shown[0] == STILL else 8) if shown[1] == asked[1] else 2
    if shown == asked:
        return 7 if stops else 10
    return 4 if shown[0] == asked[0] or shown[1] == asked[1] else 1


def other_than(value: int, count: int, rng: np.random.Generator) -> int:
    """Sample an index below ``count`` that differs from ``value``."""
    return int((value + rng.integers(1, count)) % count)


def draw_examples(pool: ClipPool, batch: int, rng: np.random.Generator, amount: float = 1.0) -> Examples:
    """Sample a training batch of clips, with three questions and answers per clip.

    Some clips are frozen entirely or from their midpoint. Most get random blur, noise or colour shifts, whose strength
    is set by `amount`.
    """
    rows = rng.integers(0, len(pool.frames), batch)
    frames = pool.frames[rows].copy()
    actions = pool.actions[rows].copy()
    places = pool.places[rows]
    pose = (pool.pose[rows, :, : len(POSE_SPREAD)] - POSE_MEAN) / POSE_SPREAD
    prompt_labels = np.full((batch, 3, 2), IGNORE, dtype=np.int64)
    texts: list[list[str]] = []
    answers: list[list[str]] = []
    for i in range(batch):
        stops = False
        chance = rng.random()
        if chance < 0.08:  # Freeze the whole clip.
            time = int(rng.integers(frames.shape[1]))
            frames[i] = frames[i, time].copy()
            pose[i] = pose[i, time].copy()
            actions[i] = STILL
        elif chance < 0.13:
            frames[i, 6:] = frames[i, 5]
            pose[i, 6:] = pose[i, 5]
            stops = True
        shown = (int(actions[i]), int(places[i]))
        action = shown[0] if shown[0] != STILL else int(rng.integers(len(ACTIONS)))
        other = other_than(action, len(ACTIONS), rng), other_than(shown[1], len(PLACES), rng)
        half_right = [(other[0], shown[1]), (action, other[1])]
        if rng.random() < 0.5:
            half_right.reverse()
        asked: list[tuple[int, int] | None] = [
            (action, shown[1]),
            half_right[0],
            (half_right[1], other, None)[rng.integers(3)],
        ]
        if rng.random() < 0.15:  # Some prompts name no action.
            asked[0] = (STILL, shown[1] if rng.random() < 0.6 else other[1])
        texts.append([])
        answers.append([])
        for number, pair in enumerate(asked):
            if pair is None:
                texts[i].append(DESCRIBE)
                answers[i].append(caption(*shown))
                continue
            prompt_labels[i, number] = STILL_CLASS if pair[0] == STILL else pair[0], pair[1]
            word = str(rng.choice(CLASS_WORDS))
            variant = int(rng.integers(VARIANTS))
            texts[i].append(question(caption(*pair, class_word=word, variant=variant)))
            answers[i].append(str(rating(shown, pair, stops=stops)))
    frames = unfold_frames(degrade(fold_frames(frames), rng, amount=amount))
    return Examples(frames, texts, answers, actions, places, pose, prompt_labels)
