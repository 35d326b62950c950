"""Whole trials: an undisturbed run, one fault at a random moment, and several faults in turn."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from tests.ray_jobs.chaos.faults import FAULTS, kill_driver, kill_raylet, kill_trainer, kill_trainers_node
from tests.ray_jobs.chaos.places import Place, place_for
from tests.ray_jobs.chaos.results import Reference, clip_names, reference
from tests.ray_jobs.chaos.trial import Outcome, Trial, judge

SEEDS_BY_FAULT = dict.fromkeys(FAULTS, 3) | {"worker": 5, "store": 4}
TRIALS = [(kind, seed) for kind, seeds in SEEDS_BY_FAULT.items() for seed in range(1, seeds + 1)]


def undisturbed(folder: Path) -> Reference:
    """Run the job without faults, and return its results."""
    folder.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    trial = Trial("none", 0, folder, Place(str(folder / "run")))
    try:
        trial.submit()
        trial.to_the_end()
    finally:
        trial.close()
    assert not trial.outcome.problems, trial.outcome.problems
    assert trial.outcome.submissions == 1, trial.log.read_text()[-3000:]
    return reference(trial.place, time.monotonic() - began)


def run_trial(kind: str, seed: int, reference: Reference, folder: Path) -> Outcome:
    """Run one trial in an empty folder, and return its outcome."""
    folder.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    with place_for(kind, folder) as place:
        trial = Trial(kind, seed, folder, place)
        try:
            trial.submit()
            trial.wait_for(round(trial.outcome.share * reference.files))
            trial.inject(FAULTS[kind])
            trial.to_the_end()
            judge(trial, reference)
        finally:
            trial.close()
    trial.outcome.seconds = time.monotonic() - began
    return trial.outcome


def is_generating(trial: Trial) -> bool:
    """Return whether the run has its first clips. It must not have got as far as the pairs."""
    assert not trial.place.files("pairs")
    return len(clip_names(trial.place)) >= 4


def has_finished_sft(trial: Trial) -> bool:
    return any("/sft/pytorch_lora_weights." in name for name in trial.place.files("training"))


def has_new_hpo_checkpoint(trial: Trial) -> bool:
    """Return whether HPO has stored a checkpoint since the last fault."""
    return any("/hpo/checkpoints/" in name for name in trial.place.files("training").keys() - trial.before.keys())


TWO_FAULTS = ((is_generating, kill_driver), (has_new_hpo_checkpoint, kill_trainers_node))
FOUR_FAULTS = (
    (is_generating, kill_driver),
    (has_finished_sft, kill_raylet),
    (has_new_hpo_checkpoint, kill_trainer),
    (has_new_hpo_checkpoint, kill_driver),
)


def run_with_faults(
    faults: Sequence[tuple[Callable[[Trial], bool], Callable[[Trial], str]]],
    reference: Reference,
    folder: Path,
    place: Place,
    arguments: Sequence[str],
) -> Outcome:
    """Inject several faults into one run, each as soon as its condition holds, and return the outcome."""
    trial = Trial("in turn", 1, folder, place, arguments)
    try:
        for condition, fault in faults:
            if not trial.running:
                trial.submit()
            trial.wait_until(partial(condition, trial))
            trial.inject(fault)
        trial.to_the_end()
        judge(trial, reference)
    finally:
        trial.close()
    return trial.outcome
