"""Tests how a job resolves its output folder, finds its Ray submission id and shares GPUs among small models.

Ray sets RAY_JOB_CONFIG_JSON_ENV_VAR in submitted jobs. The recipe `face-world` requests no GPU, but uses any that
exist.
"""

from __future__ import annotations

import os

import pytest
import ray

from magicid import recipe
from magicid.errors import StorageError
from ray_jobs.runtime import cluster
from ray_jobs.runtime.cluster import run_location, submission


def test_a_submitted_job_does_not_write_into_its_copy_of_the_code(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_location("runs/x") == os.path.abspath("runs/x")
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    with pytest.raises(StorageError, match="would be lost"):
        run_location("runs/x")
    assert run_location("/shared/x") == "/shared/x"
    assert run_location("s3://bucket/x") == "s3://bucket/x"


def test_a_job_knows_its_submission(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAY_JOB_CONFIG_JSON_ENV_VAR", raising=False)
    assert submission() == ""
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", '{"metadata": {"job_submission_id": "run-1"}}')
    assert submission() == "run-1"


@pytest.mark.parametrize(("gpus", "share"), [(0, 0), (1, 0.333), (2, 0.5), (4, 1)])
def test_a_cpu_recipe_shares_the_gpus_between_its_generator_and_two_trainers(gpus, share, monkeypatch) -> None:
    monkeypatch.setattr(ray, "cluster_resources", lambda: {"GPU": gpus})
    monkeypatch.setattr(cluster.gpu_support, "cluster_error", lambda: None)
    resources = cluster.with_shared_gpus(recipe.load("face-world")).resources
    assert resources.generator.gpus == resources.worker_gpus == share
    on_gpus = recipe.load("wan22-5b")
    assert cluster.with_shared_gpus(on_gpus) == on_gpus
