"""Estimates a variant's cost per person in a full run, where it shares no work with other variants.

`magicid pilot` tries variants of a recipe on a few people, before the full run trains everyone with one of them. The
default is the unchanged recipe.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from magicid.errors import MagicIDError
from magicid.evaluation._comparison.sides import PersonCost
from magicid.operations.planning import plan
from magicid.recipe import Recipe
from magicid.runs.ledger import Record


@dataclass(frozen=True)
class Estimator:
    """Estimates H100-hours from FLOP counts. For a recipe without GPUs, it scales the default's measured hours instead.

    Attributes:
        default_rounds: The default's mean number of HPO rounds per person.
        records: The records whose seconds are those of one whole training with the default recipe.
    """

    default: Recipe
    default_rounds: float = 1.0
    records: Sequence[Record] = ()

    def per_person(self, recipe: Recipe, rounds: float) -> PersonCost | None:
        """Return the cost with this many HPO rounds and all held-out clips, or None if the model's size is unknown."""
        try:
            planned = plan.without_imports(recipe)
        except MagicIDError:
            return None
        work = [(stage, repeats) for stage, repeats in _repeated_stages(planned, rounds) if not stage.max_people]
        if recipe.resources.worker_gpus:
            hours = sum(repeats * stage.hours(planned.speed) for stage, repeats in work)
            return PersonCost(hours, f"{planned.card.title}-hours")
        flops = _flops_by_category(work)
        default_flops = _flops_by_category(_repeated_stages(plan.without_imports(self.default), self.default_rounds))
        measured = self._measured_hours()
        if not all(measured[category] and default_flops[category] for category in flops):
            return PersonCost(sum(flops.values()) / 1e12, "TFLOPs")
        hours = sum(measured[category] * flops[category] / default_flops[category] for category in flops)
        return PersonCost(hours, "worker-hours")

    def _measured_hours(self) -> defaultdict[str, float]:
        hours: defaultdict[str, float] = defaultdict(float)
        for record in self.records:
            for stage, seconds in record.seconds.items():
                hours[stage if stage in (plan.SFT, plan.HPO) else plan.CLIPS] += seconds / 3600 / len(self.records)
        return hours


def _repeated_stages(planned: plan.Plan, rounds: float) -> list[tuple[plan.Stage, float]]:
    """Return a person's own stages, each with the number of times that it runs."""
    own = [stage for stage in planned.stages if stage.per != plan.CLASS_WORD]
    return [(stage, rounds if stage.per == plan.PERSON and stage.busy != plan.SFT else 1.0) for stage in own]


def _flops_by_category(work: Sequence[tuple[plan.Stage, float]]) -> defaultdict[str, float]:
    flops: defaultdict[str, float] = defaultdict(float)
    for stage, repeats in work:
        flops[stage.busy] += repeats * (stage.flops + stage.vae_flops)
    return flops
