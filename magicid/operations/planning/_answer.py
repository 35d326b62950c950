"""Chooses the GPU that `magicid plan` describes, and gathers the plan, its budget and the machine's findings."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from magicid.operations.planning import _fitting, _requirements, cards, rehearsal
from magicid.operations.planning._budget import Budget, budget, gpus_of_one_training
from magicid.operations.planning._machine import Machine, card_of_device
from magicid.operations.planning._memory import Replica
from magicid.operations.planning.findings import Finding
from magicid.operations.planning.plan import Plan, plan
from magicid.recipe import Recipe
from magicid.utils import machine as this_machine


@dataclass(frozen=True)
class Answer:
    """The estimates for one run.

    Attributes:
        machine: this machine if it has the planned GPU, and otherwise a machine about which nothing else is known.
        findings: what `magicid check` reports about the job and the endpoint there.
    """

    planned: Plan
    job: _fitting.Fit
    endpoint: _fitting.Fit
    total: Budget
    machine: Machine
    findings: list[Finding]

    @property
    def errors(self) -> list[Finding]:
        """The reasons why the job cannot run."""
        return [finding for finding in self.findings if finding.level == "error"]

    @property
    def knows_speed(self) -> bool:
        """Whether the GPU is listed or rehearsed. Otherwise the times mean nothing."""
        return bool(cards.match_device_name(self.planned.card.title)) or "transformer" in self.planned.measured


@dataclass(frozen=True)
class Question:
    """A run to estimate, with the arguments of `plan`, and the rows of a rehearsal."""

    recipe: Recipe
    explicit: Collection[str]
    people: int
    gpus: int
    share: float | None
    rows: list[rehearsal.Row]

    def on_this_machine(self) -> Answer | None:
        """Estimate the run on this machine's smallest GPU, or return None if it has none whose size is known."""
        local = Machine.local()
        if not local.gpus:
            return None
        smallest = min(local.gpus, key=lambda gpu: gpu.free_gib)
        card = card_of_device(smallest.name, smallest.gib)
        return self._answer(card, local) if card.gib or local.gpu_gib(self.recipe) else None

    def on_rehearsed_gpu(self) -> Answer | None:
        """Estimate the run on the rehearsed GPU, or return None if none was rehearsed with these settings."""
        if not (card := rehearsal.measured_card(self.recipe, self.rows)):
            return None
        answer = self.on(card)
        return answer if answer.planned.rehearsed else None

    def on(self, card: cards.Card) -> Answer:
        """Estimate the run on a GPU model. If this machine has such GPUs, its free memory counts."""
        local = Machine.local()
        gpus = [gpu for gpu in local.gpus if cards.match_device_name(gpu.name) == card or gpu.name == card.title]
        return self._answer(card, replace(local, gpus=gpus) if gpus else Machine())

    def _answer(self, card: cards.Card, machine: Machine) -> Answer:
        recipe = self.recipe if machine.gpu_gib(self.recipe) else self.recipe._with_memory(gpu_gib=card.gib)
        card = replace(card, gib=machine.gpu_gib(recipe))
        planned = plan(machine.with_host_memory(recipe), card, self.share, self.explicit)
        alone = machine.fit_after(planned._job, recipe, self.explicit, Replica())  # One replica has all host memory.
        planned = replace(planned, endpoint=alone, memory={**planned.memory, **alone.needs})
        planned = rehearsal.with_measurements(planned, self.rows, uses_shipped=self.share is None)
        job = planned._job
        endpoint = planned._endpoint
        findings = [
            *_requirements.job_findings(job, recipe, machine),
            *_requirements.generator_findings(_requirements.ENDPOINT, endpoint, recipe, machine),
        ]
        if machine.gpus:
            findings = [*_requirements.check_driver(recipe, machine.gpus), *findings]
            findings += _requirements.compare_cpus(recipe, this_machine.cpus(), owner="this machine's ")
        if (needed := gpus_of_one_training(recipe)) > self.gpus:
            findings.append(Finding("error", "GPUs", f"one training needs {needed}", f"give --gpus {needed} or more"))
        return Answer(planned, job, endpoint, budget(planned, self.people, self.gpus), machine, findings)
