"""Scores a study's answers as preference rates and Bradley-Terry strengths, with confidence intervals.

Choosing a clip counts as preferring it to each other clip in its set. A method with strength p is preferred to one with
strength p' with probability p / (p + p') (Bradley and Terry, 1952). The strengths sum to 1 and are fitted with the MM
algorithm (Hunter, 2004). Each method gets a prior of half a win against every other, which keeps the estimate finite
for a method that never lost. The bootstrap resamples participants, then each participant's answers.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid import storage
from magicid.errors import StorageError, error_message
from magicid.utils.markdown import table

LEVEL = 0.95
RESAMPLES = 1000
PRIOR = 0.5


@dataclass(frozen=True)
class Answer:
    """One participant's answer to one question: the chosen method and all methods that were shown."""

    participant: str
    question: str
    chosen: str
    shown: tuple[str, ...]


@dataclass(frozen=True)
class Preference:
    """How strongly participants preferred one method on one question.

    `strength` is the method's Bradley-Terry strength. The intervals are 95% confidence intervals, as (low, high).
    """

    question: str
    method: str
    rate: float  # The fraction of answers that chose this method.
    rate_interval: tuple[float, float]
    strength: float
    strength_interval: tuple[float, float]
    answers: int
    people: int


def read(key: str, files: Sequence[str]) -> list[Answer]:
    """Read the participants' answer files, and look up each clip's method in the answer key file `key`.

    If a participant answered the same question about the same clips twice, the answer in the later file is used.

    Raises:
        StorageError: A file is malformed or belongs to another study.
    """
    answer_key = storage.read_json(key)
    answers: dict[tuple[str, str, str], Answer] = {}
    for file in files:
        try:
            content = json.loads(storage.read_bytes(file))
            if content["study"] != answer_key["study"]:
                raise StorageError(f"{file} belongs to another study", "pass that study's key with --key")
            for row in content["answers"]:
                shown = tuple(answer_key["clips"][clip] for clip in row["shown"])
                answer = Answer(str(content["participant"]), row["question"], answer_key["clips"][row["choice"]], shown)
                answers[answer.participant, row["set"], answer.question] = answer
        except (ValueError, KeyError, TypeError) as error:
            problem = f"{file} is not a valid answers file: {error_message(error)}"
            raise StorageError(problem, "ask the participant for the unmodified file that the page saved") from error
    return list(answers.values())


def score(answers: Sequence[Answer], *, seed: int = 0, resamples: int = RESAMPLES) -> list[Preference]:
    """Compute each method's preference rate and Bradley-Terry strength on each question, with confidence intervals.

    Within a question, the methods are sorted from strongest to weakest.
    """
    preferences = []
    for question in dict.fromkeys(answer.question for answer in answers):
        responses = [answer for answer in answers if answer.question == question]
        methods = sorted({method for answer in responses for method in answer.shown})
        tables = np.stack([_count_table(answer, methods) for answer in responses])  # Shape (answers, M + 1, M).
        people = [answer.participant for answer in responses]
        rates, strengths = _rates_and_strengths(tables.sum(0))
        resampled = [_rates_and_strengths(tables[rows].sum(0)) for rows in _bootstrap_indices(people, seed, resamples)]
        low, high = (np.quantile(np.array(resampled), q, axis=0) for q in ((1 - LEVEL) / 2, (1 + LEVEL) / 2))
        rows = [
            Preference(
                question,
                method,
                float(rates[i]),
                (float(low[0, i]), float(high[0, i])),
                float(strengths[i]),
                (float(low[1, i]), float(high[1, i])),
                len(responses),
                len(set(people)),
            )
            for i, method in enumerate(methods)
        ]
        preferences += sorted(rows, key=lambda row: -row.strength)
    return preferences


def bradley_terry(wins: NDArray[Any], iterations: int = 1000, tolerance: float = 1e-9) -> NDArray[np.float64]:
    """Fit the Bradley-Terry model and return one strength per method. The strengths sum to 1.

    `wins` is a square matrix in which wins[i, j] counts how often method i was preferred to method j.
    """
    counts = np.asarray(wins, dtype=np.float64) + PRIOR * (1 - np.eye(len(wins)))
    games = counts + counts.T
    won = counts.sum(1)
    strength = np.full(len(counts), 1 / len(counts))
    for _ in range(iterations):
        share = games / (strength[:, None] + strength[None, :])
        np.fill_diagonal(share, 0)
        updated = won / share.sum(1)
        updated /= updated.sum()
        if np.abs(updated - strength).max() < tolerance:
            return np.asarray(updated)
        strength = updated
    return strength


def markdown(preferences: Sequence[Preference]) -> str:
    """Format the scores as a Markdown table that ends with a newline."""
    lines = []
    for row in preferences:
        chosen = f"{row.rate:.2f} [{row.rate_interval[0]:.2f}, {row.rate_interval[1]:.2f}]"
        strength = f"{row.strength:.2f} [{row.strength_interval[0]:.2f}, {row.strength_interval[1]:.2f}]"
        lines.append([row.question, row.method, chosen, strength, str(row.answers), str(row.people)])
    return table(
        ["question", "method", "preference rate", "Bradley-Terry strength", "answers", "participants"], lines, left=2
    )


def _count_table(answer: Answer, methods: Sequence[str]) -> NDArray[np.float64]:
    """Encode one answer as an array of counts that can be summed over answers.

    With M = len(methods), the shape is (M + 1, M). In the first M rows, entry [i, j] is 1 if method i was chosen over
    method j. The last row has a 1 in the column of the chosen method. All other entries are 0.
    """
    table = np.zeros((len(methods) + 1, len(methods)))
    chosen = methods.index(answer.chosen)
    table[-1, chosen] = 1
    for other in answer.shown:
        if other != answer.chosen:
            table[chosen, methods.index(other)] += 1
    return table


def _rates_and_strengths(table: NDArray[np.float64]) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return each method's preference rate and Bradley-Terry strength, from counts summed over answers.

    For M methods, `table` has the shape (M + 1, M). In the first M rows, entry [i, j] counts how often method i was
    chosen over method j. The last row counts how often each method was chosen.
    """
    chosen = table[-1]
    return chosen / max(chosen.sum(), 1), bradley_terry(table[:-1])


def _bootstrap_indices(people: Sequence[str], seed: int, resamples: int) -> list[NDArray[np.int64]]:
    """Return one array of answer indices for each bootstrap resample. `people` gives each answer's participant.

    A resample draws participants with replacement, and then draws each one's answers with replacement.
    """
    rng = np.random.default_rng(seed)
    rows = [np.flatnonzero(np.array(people) == person) for person in sorted(set(people))]
    return [
        np.concatenate([rng.choice(rows[i], len(rows[i])) for i in rng.integers(0, len(rows), len(rows))])
        for _ in range(resamples)
    ]
