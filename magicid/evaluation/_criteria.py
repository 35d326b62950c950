"""Judges one adapter's held-out clips by likeness, motion, prompt following and colours.

The result decides the verdict, which says whether the adapter is ready for use. A `Problem` keeps it from being ready,
and a `Hint` does not. A clip is verified if its likeness (face similarity to the photos) reaches
`Evaluation.same_person`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from magicid.evaluation import colour_check, verified
from magicid.evaluation._kept import KeptShare, kept
from magicid.evaluation._problems import Hint, Problem
from magicid.evaluation.head_colours import SKIN
from magicid.evaluation.retention import PROMPT_METRICS
from magicid.method.retention import LOW_MOTION, LOW_PROMPT
from magicid.recipe import Evaluation
from magicid.schema import MetricRow

_LOOK = "judge a few videos from `magicid generate` yourself"
_MIN_SPREAD = 0.07  # A few face similarities can agree by chance. Those of published clips spread by 0.10.
_CLEAR_SPREADS = {8: 1.0, 4: 2.0}  # From this many clips on, a mean this many spreads above the threshold is clear.


@dataclass(frozen=True)
class Findings:
    """What an adapter's held-out clips show. A criterion that was not measured is None or empty."""

    settings: Evaluation
    has_clips: bool
    likeness: verified.VerifiedShare | None
    motion: KeptShare | None
    prompt: KeptShare | None
    colours: list[colour_check.PartColours]
    traits: float | None
    trait_colours: float | None

    @property
    def problems(self) -> list[Problem]:
        """Why the clips do not confirm the adapter, worst first. The list is empty if they do."""
        if not self.has_clips:
            action = f"{_LOOK}; a job measures them if it has evaluation.clips and evaluation.identity"
            return [Problem("no_clips", "this version has no held-out clips", action)]
        colours = [
            Problem(f"{each.part}_colour", *each.warning, cause="hpo_colour" if each.is_moved else "")
            for each in self.colours
            if each.warning
        ]
        return sorted([*self._likeness_problems(), *colours, *self._losses()], key=lambda problem: problem.state)

    @property
    def hints(self) -> list[Hint]:
        """The differences in colour that light can explain, and the face world's traits if they are often wrong."""
        hints = [Hint(f"{each.part}_light", *each.hint) for each in self.colours if each.hint]
        if self.traits is not None and self.traits < self.settings.ready_share:
            problem = (
                f"the hair, skin tone, beard or glasses differ from the photos in {1 - self.traits:.0%} of the clips"
            )
            hints.append(Hint("wrong_traits", problem, "look at each video before you use it"))
        return hints

    def _likeness_problems(self) -> Iterator[Problem]:
        share = self.likeness
        needed = self.settings.ready_share
        if self.settings.same_person is None:
            action = "judge the clips yourself, or set evaluation.verified in the run's recipe.toml"
            yield Problem("no_threshold", "the threshold of evaluation.identity is unknown", action)
        elif share and share.share < needed and share.failed <= share.clips:
            problem = f"fewer than {needed:.0%} of the clips are verified as the person"
            yield Problem("few_verified", problem, "add sharper, more varied photos, and train again")
        elif share is None or share.verified / (share.clips + share.failed) < needed:
            problem = f"{'too many' if share else 'all'} held-out clips failed"
            yield Problem("clips_failed", problem, f"see the clips' errors in the job's log, and {_LOOK}")

    def _losses(self) -> Iterator[Problem]:
        if self.motion and self.motion.is_below(LOW_MOTION):
            yield Problem(
                "low_motion",
                f"the clips keep only {self.motion.share:.0%} of the base model's motion",
                "lower sft.steps or raise hpo.motion_guidance for this person, and train again",
            )
        if self.prompt and self.prompt.is_below(LOW_PROMPT):
            yield Problem(
                "low_prompt_score",
                f"the clips follow their prompts only {self.prompt.share:.0%} as well as the base model's",
                "add captioned photos from other places, or lower sft.steps for this person, and train again",
            )


def measure(
    settings: Evaluation, rows: Sequence[MetricRow], base_rows: Sequence[MetricRow], sft_rows: Sequence[MetricRow] = ()
) -> Findings:
    """Apply every criterion to one adapter's clips.

    Args:
        base_rows: The base model's clips, as measured for the same person.
        sft_rows: The clips of the SFT adapter from which HPO started, if they were measured. They affect only advice.
    """
    return Findings(
        settings,
        has_clips=bool(rows),
        likeness=verified.count(rows, settings.same_person),
        motion=kept(rows, base_rows, "dynamic_magnitude"),
        prompt=kept(rows, base_rows, *PROMPT_METRICS),
        colours=colour_check.compare(settings, rows, sft_rows, base_rows),
        traits=_mean(row.traits for row in rows),
        trait_colours=_mean(row.trait_colours for row in rows),
    )


def _mean(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return fmean(known) if known else None


def passes_clearly(settings: Evaluation, rows: Sequence[MetricRow], base_rows: Sequence[MetricRow]) -> bool:
    """Return whether an adapter's first clips pass every criterion so clearly that further clips are not needed.

    A criterion that the recipe does not measure is skipped, as in the verdict. The arguments are those of `measure`.
    """
    found = measure(settings, rows, base_rows)
    if found.problems or any(row.error for row in rows) or not _is_clearly_verified(rows, settings.same_person):
        return False
    shares = (found.motion, LOW_MOTION, ("dynamic_magnitude",)), (found.prompt, LOW_PROMPT, PROMPT_METRICS)
    for share, limit, metrics in shares:
        is_measured = any(getattr(row, metric) is not None for row in rows for metric in metrics)
        if is_measured and not (share and share.is_clearly_above(limit)):
            return False
    if any(row.photo_colours.get(SKIN) for row in rows) and SKIN not in {each.part for each in found.colours}:
        return False
    return all(reading.is_close for each in found.colours for reading in each.readings)


def _is_clearly_verified(rows: Sequence[MetricRow], threshold: float | None) -> bool:
    spreads = next((spreads for clips, spreads in _CLEAR_SPREADS.items() if len(rows) >= clips), None)
    if threshold is None or spreads is None:
        return False
    margins = np.array([row.face_sim or 0.0 for row in rows]) - threshold
    return bool(margins.min() > 0 and margins.mean() > spreads * max(margins.std(ddof=1), _MIN_SPREAD))
