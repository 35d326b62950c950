"""Changes the settings of one of a pilot's jobs, such as the mode of its clips, while the run keeps its recipe."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from magicid.clips import distillation
from magicid.operations.planning._requirements import requests_gpus
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from ray_jobs.customize import Driver
from ray_jobs.runtime import job_models
from ray_jobs.runtime.gpus import fit_to_cluster
from ray_jobs.runtime.node_check import CheckedRun


def with_overrides(driver: Driver, requested: Recipe, overrides: dict[str, Any]) -> Driver:
    """Return the driver for a job with these dotted keys replaced.

    Args:
        requested: The pilot's recipe before it was fitted to the cluster.

    Raises:
        MagicIDError: The job needs fast mode's LoRA, which cannot be used or does not fit on the GPU.
    """
    if not overrides:
        return driver
    settings = driver.settings.with_overrides(overrides)
    if requests_gpus(requested):  # The LoRA and the cache need memory too.
        unfitted = settings.model_copy(update={"memory": requested.memory, "resources": requested.resources})
        _, settings = fit_to_cluster(unfitted, driver.run, driver.explicit, driver.display.say)
    settings = distillation.pin_lora_hash(settings)
    return replace(driver, settings=settings, run=_checking_models_of(settings, driver.run))


def _checking_models_of(settings: Recipe, run: Run) -> Run:
    """Return the run with a check that each worker's node has the models of these settings."""
    if not (isinstance(run, CheckedRun) and run.node_check.requirements):
        return run
    requirements = replace(run.node_check.requirements, recipe=settings, models=job_models.of_run(settings))
    return CheckedRun(run.location, replace(run.node_check, requirements=requirements))
