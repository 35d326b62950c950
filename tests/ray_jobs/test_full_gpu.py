"""A whole job on Ray, into which full_gpu/ injects out-of-memory errors. tests/simulated_gpu has the real errors.

Decoding fails until the text encoder is offloaded, and the second training stage (HPO) fails until the activations are.
A published adapter that differs from the first stage's (SFT) shows that HPO has run.
"""

import json
import os
from pathlib import Path

import pytest

from magicid.runs.directory import Run
from tests.ray_jobs import job

pytestmark = pytest.mark.soak

SETTINGS = {"stills.times": 0, "evaluation.clips": 0, "hpo.validation_clips": 0, "sft.steps": 2, "hpo.steps": 2}


def test_the_job_continues_for_everyone_and_names_each_setting_once(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("full_gpu")), prepend=os.pathsep)
    out = tmp_path / "run"
    log = tmp_path / "log"
    people = job.write_people(tmp_path, "ada", "bruno")
    assert job.finish(job.command(out, people, **SETTINGS), log) == 0, log.read_text()

    enabled = json.loads((out / "memory.json").read_text())["enabled"]
    assert enabled == ["memory.offload_activations", "memory.offload_text_encoder"]
    assert [log.read_text().count(f"continues with {key}=true") for key in enabled] == [1, 1]
    for person in ("ada", "bruno"):
        assert job.adapter_sha256(out, person) != job.sft_sha256(Run(str(out)), person)
