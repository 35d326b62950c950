"""Stores verdicts and counts the ready adapters in a study, an experiment that compares variants of training.

A person's verdict lists the problems that a production job would report for their adapter.

A verdict is stored with its variant's metrics, so that a person who failed, and therefore has no clips, still counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from magicid import storage
from magicid.evaluation import results
from magicid.evaluation._problems import Problem, State, state_of
from magicid.laboratory.rounds import Round
from magicid.method._warnings import adapter_warnings, describe_loss_to_sft
from magicid.method.rounds import Choice
from magicid.recipe import Recipe
from magicid.utils.markdown import table

SUFFIX = ".verdicts.json"
_STATES = (State.FLAGGED, State.NOT_MEASURED, State.FAILED)
_TRAITS = {"traits": "Traits, by the photos", "true_traits": "Traits, by the renderer"}


@dataclass(frozen=True)
class Verdicts:
    """Each person's problems after the last step of one variant and training seed. A person without any is ready."""

    method: str
    setting: str
    step: int
    problems: Mapping[str, Sequence[Problem]]

    @classmethod
    def read(cls, file: Path) -> Verdicts:
        """Read the verdicts that `write` stored. Raises StorageError."""
        stored = storage.read_json(str(file))
        problems = {name: [Problem(**problem) for problem in own] for name, own in stored.pop("problems").items()}
        return cls(**stored, problems=problems)

    def write(self, file: Path) -> None:
        """Store the verdicts as JSON. Raises StorageError."""
        storage.write_json(str(file), asdict(self))

    @property
    def states(self) -> list[State]:
        """Each person's state."""
        return [state_of(problems) for problems in self.problems.values()]


def validation_problems(settings: Recipe, history: Sequence[Round]) -> list[Problem]:
    """Return the warnings with which a job would publish the adapter of these validated rounds."""
    choices = [
        Choice(best, is_worse=False, candidates=outcome.candidates)
        for outcome in history
        for best in outcome.candidates
        if best.chosen and (outcome.number == 1 or not outcome.discarded)  # A discarded first round chose SFT.
    ]
    if choices:
        first = choices[0]
        scores = choices[-1].best
        loss = "" if first.sft_fallback else describe_loss_to_sft(first)
        warnings = adapter_warnings(settings, scores, sft_fallback=first.sft_fallback, loss_to_sft=loss)
    else:
        warnings = adapter_warnings(settings, None)
    return [Problem("training_warning", problem, action, cause=code) for code, (problem, action) in warnings.items()]


def summary(folder: Path) -> str:
    """Tabulate the verdicts in a study's folder, or return "" if it has none. Each training seed counts once."""
    stored = [Verdicts.read(file) for file in sorted(folder.glob(f"*{SUFFIX}"))]
    clips = results.group_rows(results.of_usual_length(results.read([str(folder)])), results.BY)
    lines = []
    for (method, setting, step), seeds in results.group_rows(stored, results.BY).items():
        states = Counter(state for verdicts in seeds for state in verdicts.states)
        counts = [f"{states[State.READY]} of {states.total()}", *(str(states[state]) for state in _STATES)]
        traits = [results.estimate(clips.get((method, setting, step), []), column) for column in _TRAITS]
        shares = [f"{share.mean:.0%}" if share else "–" for share in traits]
        lines.append([f"{method} {setting}".strip(), *counts, *shares])
    heads = ["Method", "Ready", *(state.label.capitalize() for state in _STATES), *_TRAITS.values()]
    return table(heads, lines) if lines else ""
