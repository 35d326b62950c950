"""What a run costs before it begins: GPU-hours of each stage, for a person and for many, and what memory it takes.

Operations are counted (costs.py); seconds are those of a card that reaches a stated share of its peak, which
`magicid rehearse` measures. Loading, the autoencoder and the reward models come on top.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any

from magicid import schema, video_models
from magicid.errors import MagicIDError
from magicid.planning import cards, fitting
from magicid.planning.cards import Card
from magicid.planning.costs import Costs, new_draws, sizes
from magicid.planning.memory import MemoryNeed
from magicid.recipe import Recipe
from magicid.recipe.needed import needs_base

SHARE = 0.4  # of the card's peak; a choice that large trainings reach, to be replaced by a measured one
# HunyuanVideo with a first-block cache, by huggingface.co/docs/diffusers/optimization/para_attn: 2271 s instead of 3676
CACHE_FACTOR = 1.62
SFT, HPO, CLIPS = "sft", "hpo", "GenerateClips"  # what the ledger counts device-seconds under
PERSON, EVALUATION, CLASS_WORD = "person", "evaluation", "class word"
VALIDATION = "choice of the best adapter"


@dataclass(frozen=True)
class Stage:
    """One kind of work of a run.

    Attributes:
        amount: how much of it, for people.
        flops: all of it.
        gpus: among how many GPUs it can be divided.
        busy: what the ledger counts it under: SFT, HPO or CLIPS.
        per: PERSON; EVALUATION: of a person too, but a run can do without; CLASS_WORD: shared by its people.
    """

    name: str
    amount: str
    flops: float
    gpus: float
    busy: str
    per: str

    def hours(self, speed: float) -> float:
        """GPU-hours at so many FLOPs a second."""
        return self.flops / speed / 3600


def stages(recipe: Recipe, costs: Costs) -> list[Stage]:
    """The work for one person and one class word, in the order of a run."""
    sft, hpo, evaluation = recipe.sft, recipe.hpo, recipe.evaluation
    experts = len(video_models.get(recipe.backbone.kind).experts)  # each is trained for all steps

    def clips(name: str, count: int, per: str, kind: str = schema.EVALUATION_CLIP) -> list[Stage]:
        return [Stage(name, f"{count} clips", count * costs.clip(kind), count, CLIPS, per)] if count else []

    def training(name: str, amount: str, flops: float, batch_size: int, busy: str) -> Stage:
        workers = recipe.resources.workers_per_slot
        return Stage(name, amount, flops, batch_size / -(-batch_size // workers), busy, PERSON)

    base = recipe.repository.base_clips if hpo.steps and needs_base(recipe.selection) else 0
    found = clips("clips of the base model", base, CLASS_WORD, schema.BASE_CLIP)
    found.append(training("SFT", f"{sft.steps} steps", experts * sft.steps * costs.sft_step(), sft.batch_size, SFT))
    if hpo.steps:
        found += clips("clips of the SFT model", recipe.repository.trained_clips, PERSON, schema.TRAINED_CLIP)
        flops = experts * (hpo.steps * costs.hpo_step() + new_draws(recipe) * costs.reference_errors())
        found.append(training("HPO", f"{hpo.steps} steps", flops, hpo.batch_size, HPO))
        if hpo.validate_every:  # of several experts only the last adapter can make clips
            kept = 1 if experts > 1 else -(-hpo.steps // hpo.validate_every)
            found += clips(VALIDATION, kept * hpo.validation_clips, PERSON, schema.CANDIDATE_CLIP)
    if evaluation.clips and evaluation.identity and recipe.prompts.heldout:
        adapters = 2 if hpo.steps else 1
        if evaluation.every:  # those that training kept on its way
            adapters += sum((steps - 1) // evaluation.every for steps in (sft.steps, hpo.steps) if steps)
        found += clips("evaluation of the adapters", adapters * evaluation.clips, EVALUATION)
        found += clips("evaluation of the base model", evaluation.clips, CLASS_WORD)
    return found


@dataclass(frozen=True)
class Plan:
    """A recipe on one kind of card.

    Attributes:
        source: where the model's sizes were read.
        share: of the card's peak that is reached.
        memory: process -> its estimated memory with the settings that are chosen for the GPU.
        job, endpoint: those settings, for the job and for a serving replica.
    """

    recipe: Recipe
    source: str
    stages: list[Stage]
    card: Card
    share: float
    memory: dict[str, MemoryNeed]
    job: fitting.Fit | None = None
    endpoint: fitting.Fit | None = None

    def hours(self, *per: str) -> float:
        """GPU-hours of the stages that count so: PERSON, EVALUATION, CLASS_WORD."""
        return sum(stage.hours(self.speed) for stage in self.stages if stage.per in per)

    @property
    def speed(self) -> float:
        """FLOPs a second."""
        return self.share * self.card.tflops * 1e12

    def with_cache(self) -> Plan:
        """The same with `backbone.cache = "first-block"`, by its published factor, not by counting."""
        stages = [
            replace(stage, flops=stage.flops / CACHE_FACTOR) if stage.busy == CLIPS else stage for stage in self.stages
        ]
        return replace(self, stages=stages)

    def total(self, people: int) -> float:
        """GPU-hours of so many people who share a class word, evaluation included."""
        return people * self.hours(PERSON, EVALUATION) + self.hours(CLASS_WORD)

    def hours_on(self, gpus: int, people: int) -> float:
        """Hours until the last of them is done, at least: all GPUs busy, but one person's stages one after another.

        Where the recipe limits slots or generators, no more GPUs than these train or make clips.
        """
        least = [
            sum(stage.hours(self.speed) / min(gpus, stage.gpus) for stage in self.stages),
            self.total(people) / gpus,
        ]
        resources, clips = self.recipe.resources, self.person_seconds()[CLIPS] / 3600
        if resources.slots:
            training = self.hours(PERSON, EVALUATION) - clips
            least.append(people * training / (resources.slots * resources.workers_per_slot))
        if resources.generator.max_size:
            least.append((people * clips + self.hours(CLASS_WORD)) / resources.generator.max_size)
        return max(least)

    def person_seconds(self) -> dict[str, float]:
        """GPU-seconds of one person, evaluation included, by what the ledger counts them under."""
        seconds = dict.fromkeys((SFT, HPO, CLIPS), 0.0)
        for stage in self.stages:
            if stage.per != CLASS_WORD:
                seconds[stage.busy] += 3600 * stage.hours(self.speed)
        return seconds

    def clip_seconds(self) -> float:
        """GPU-seconds of one clip; infinite where none is made."""
        made = [3600 * stage.hours(self.speed) / stage.gpus for stage in self.stages if stage.busy == CLIPS]
        return made[0] if made else math.inf

    def fits(self, need: MemoryNeed) -> str:
        """Return "yes" if a process fits on the GPU, and otherwise "no"."""
        return "yes" if need.total <= self.card.gib else "no"


def plan(
    recipe: Recipe, card: Card = cards.CARDS["h100"], share: float = SHARE, explicit: Collection[str] = ()
) -> Plan:
    """Estimate the GPU time and the memory of a recipe.

    Args:
        explicit: dotted recipe keys that the user set, which are not changed to fit the GPU.

    Raises:
        BackboneError: a model folder exists, but its sizes cannot be read.
    """
    found = sizes(recipe)
    job, endpoint = fitting.fit_job_and_endpoint(recipe, found, card.gib, explicit)
    needs = {**job.needs, **endpoint.needs}
    return Plan(recipe, found.source, stages(recipe, Costs(recipe, found)), card, share, needs, job, endpoint)


def of_run(recipe: Recipe) -> Plan | None:
    """The plan that a run is compared with: None where it asks for no GPU, or its model does not tell its sizes."""
    if not recipe.resources.worker_gpus:
        return None
    try:
        return plan(recipe)
    except MagicIDError:
        return None


def sentence(planned: Plan) -> str:
    """The sum in one line."""
    hours, once = planned.hours(PERSON, EVALUATION), planned.hours(CLASS_WORD)
    return (
        f"about {hours:.3g} {planned.card.title}-hours for each person and {once:.2g} for each class word, counted at "
        f"{planned.share:.0%} of the card's peak; `magicid plan` tells them by stage"
    )


def to_json(planned: Plan, people: int, gpus: int) -> dict[str, Any]:
    """The plan as plain values, for scripts. Keys stay; new ones may come.

    recipe, sizes     its name; where the model's sizes were read
    gpu, share        {name, tflops, gib}; share of that peak that is counted with
    stages            [{name, amount, per, busy_with, flops, gpu_hours}]; per: person, evaluation, class word
    gpu_hours         {person, evaluation, class_word, all}; all: of `people` who share a class word
    gpu_hours_cached  the same with `backbone.cache`, by its published factor
    people, gpus      as asked
    hours             until all are done on so many GPUs, at least
    memory_gib        process -> estimated GPU memory with the chosen settings
    host_memory_gib   process -> estimated host memory
    fits              process -> whether it fits on the GPU: yes or no
    chosen            {job, endpoint}: the memory-saving settings that would be enabled, by key
    """
    card, fits = planned.card, {"job": planned.job, "endpoint": planned.endpoint}
    return {
        "recipe": planned.recipe.name,
        "sizes": planned.source,
        "gpu": {"name": card.title, "tflops": card.tflops, "gib": card.gib},
        "share": planned.share,
        "stages": [
            {
                "name": stage.name, "amount": stage.amount, "per": stage.per, "busy_with": stage.busy,
                "flops": stage.flops, "gpu_hours": stage.hours(planned.speed),
            }
            for stage in planned.stages
        ],
        "gpu_hours": _hours(planned, people),
        "gpu_hours_cached": _hours(planned.with_cache(), people),
        "people": people,
        "gpus": gpus,
        "hours": planned.hours_on(gpus, people),
        "memory_gib": {name: need.total for name, need in planned.memory.items()},
        "host_memory_gib": {name: need.host for name, need in planned.memory.items()},
        "chosen": {name: dict(fit.chosen) for name, fit in fits.items() if fit},
        "fits": {name: planned.fits(need) for name, need in planned.memory.items()},
    }  # fmt: skip


def _hours(planned: Plan, people: int) -> dict[str, float]:
    return {
        "person": planned.hours(PERSON),
        "evaluation": planned.hours(EVALUATION),
        "class_word": planned.hours(CLASS_WORD),
        "all": planned.total(people),
    }
