"""Lets `magicid pilot` compare standard sampling with fast mode, which needs few steps and a distillation LoRA.

The pilot has already evaluated the adapter versions of its unchanged settings (the default, or baseline) in one mode.
This module evaluates the same versions in the other mode, and stores the results separately. It trains nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from magicid import adapters, storage
from magicid.adapters import _measurements
from magicid.clips import distillation
from magicid.operations._pilot import fast_mode
from magicid.operations._pilot.variants import DEFAULT
from magicid.operations.planning._requirements import requests_gpus
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from ray_jobs.clips.rows import deduplicate_rows
from ray_jobs.customize import Driver
from ray_jobs.runtime import job_models
from ray_jobs.runtime.gpus import fit_to_cluster
from ray_jobs.runtime.node_check import CheckedRun
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.variants.job import VariantJob, Wanted
from ray_jobs.variants.training import Outcome, run_variant
from ray_jobs.variants.view import VariantRun


class ModeJob(VariantJob):
    """Evaluates the `baseline` versions in the mode of its recipe, and leaves their own measurements as they are."""

    def _existing_version(self, row: ManifestRow) -> dict[str, Any]:
        return adapters.read_manifest(
            adapters.look_up_version(self.run.location, f"{row.id}@{self._baseline[row.id]}").location
        )

    def _stored_rows(self, person: WaveMember) -> list[MetricRow]:
        mode = self.recipe.evaluation.quality
        kept = _measurements.read_mode(self._plain_run, person.id, self._baseline[person.id], mode)
        return [*super()._stored_rows(person), *kept]

    def generate_and_score(
        self, stage: str, people: list[WaveMember], wanted: Wanted, max_processes: int | None = None, **options: Any
    ) -> list[WaveMember]:
        people = super().generate_and_score(stage, people, wanted, max_processes, **options)
        for person in people:
            person.clips_by_stage["evaluation"] = []  # Their metrics would replace those in the version's manifest.
        return people


def measure_missing_mode(driver: Driver, requested: Recipe, rows: Sequence[ManifestRow], default: Outcome) -> Outcome:
    """Store the default's measurements in `fast_mode.missing_mode` beside its versions.

    Args:
        requested: The pilot's recipe before it was fitted to the cluster.

    Raises:
        MagicIDError: The LoRA cannot be used or does not fit on the GPU, or the job cannot continue.
    """
    mode = fast_mode.missing_mode(requested)
    driver.display.say(f"evaluating {DEFAULT.name} in {mode} mode", "bold")
    settings = fast_mode.in_mode(driver.settings, mode)
    if requests_gpus(requested):  # The LoRA needs memory too.
        unfitted = settings.model_copy(update={"memory": requested.memory, "resources": requested.resources})
        _, settings = fit_to_cluster(unfitted, driver.run, driver.explicit, driver.display.say)
    settings = distillation.pin_lora_hash(settings)
    outcome = Outcome(DEFAULT)
    with driver.display.for_variant(f"{mode} mode"):
        run_variant(
            replace(driver, settings=settings, run=_checking_models_of(settings, driver.run)),
            [row for row in rows if row.id in default.versions],
            outcome,
            partial(ModeJob, DEFAULT.name, default.versions),
            partial(_move_measurements, mode),
        )
    return outcome


def _checking_models_of(settings: Recipe, run: Run) -> Run:
    """Return the run with a check that each worker's node also has the distillation LoRA."""
    if not (isinstance(run, CheckedRun) and run.node_check.requirements):
        return run
    requirements = replace(run.node_check.requirements, recipe=settings, models=job_models.of_run(settings))
    return CheckedRun(run.location, replace(run.node_check, requirements=requirements))


def _move_measurements(mode: str, view: VariantRun, name: str, version: str) -> None:
    rows = deduplicate_rows(view.read_parts(f"evaluation/{name}", MetricRow))
    for adapter in adapters.list_versions(view.location, name):
        if adapter.version == version:
            _measurements.store(Run(view.location), adapter, rows.values(), mode)
    storage.remove(view.path("evaluation", name))
