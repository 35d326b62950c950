"""Measures how much of the base model's motion fast mode keeps, once per run and before the first HPO.

Fast mode samples in a few steps with a distillation LoRA. If that LoRA loses motion, an operator can then stop the run
before most of its cost.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from magicid.clips import wanted
from magicid.errors import cause
from magicid.evaluation import _modes
from ray_jobs.job import Job
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.steps import measuring


@contextmanager
def comparing_modes(job: Job, people: list[WaveMember]) -> Iterator[None]:
    """Run the comparison in a background thread unless it is stored, and wait for that thread when the block ends.

    A failure is only logged, because no adapter depends on the comparison. The next wave tries again.
    """
    with ThreadPoolExecutor(1) as thread:
        work = thread.submit(_compare, job, people)
        yield
    if error := work.exception():
        job.log(f"the base model's motion in fast and standard mode could not be compared: {cause(error)}", "yellow")


def _compare(job: Job, people: list[WaveMember]) -> None:
    needed_pairs = wanted.count_mode_clips(job.recipe)
    if not (needed_pairs and people and measuring.is_enabled(job)) or people[0].variant:
        return
    with job.mode_comparison_lock:
        if (found := _modes.read_base_motion(job.run, job.recipe)) and found.pairs >= needed_pairs:
            return
        # One class word is enough, because the comparison describes the distillation LoRA and no person.
        class_word = people[0].identity.class_word
        job.generate_base_clips(wanted.mode_clips(job.recipe, job.base_sha256, job.prompts, class_word))
        if found := _modes.read_base_motion(job.run, job.recipe):
            job.log(found.line(), "yellow" if found.is_clear_loss else "")
