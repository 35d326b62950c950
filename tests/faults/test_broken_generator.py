"""Tests that a whole training job with the tiny cartoon models gives the same result despite CUDA errors.

Ray gets two logical GPUs. broken_gpu/sitecustomize.py raises an ECC error in every clip generator on GPU 0, and in the
first trainer on any GPU. The job must quarantine only GPU 0, which means that it gives that GPU no work for a while.
"""

import os
import re
from pathlib import Path

import pytest
import torch

from magicid.runs.directory import Run
from tests.ray_jobs import job

pytestmark = [
    pytest.mark.process_timing,
    pytest.mark.distributed,
    pytest.mark.xdist_group("ray-2"),
    pytest.mark.timeout(1800),
    pytest.mark.skipif(torch.cuda.device_count() == 1, reason="Ray cannot add a logical GPU to a real one"),
]

SETTINGS = {
    "stills.times": 0,
    "evaluation.clips": 0,
    "hpo.validation_clips": 0,
    "sft.steps": 2,
    "hpo.steps": 2,
    "fleet.spread": False,
}


def test_a_broken_gpu_does_not_change_the_published_adapter(tmp_path, monkeypatch):
    people = job.write_people(tmp_path, "ada")
    log = tmp_path / "log"
    undisturbed = tmp_path / "undisturbed"
    disturbed = tmp_path / "disturbed"
    with monkeypatch.context() as patch:
        patch.setenv("RAY_OVERRIDE_RESOURCES", '{"CPU": 8, "GPU": 2}')
        patch.setenv("PYTHONPATH", str(Path(__file__).with_name("broken_gpu")), prepend=os.pathsep)
        patch.setenv("MAGICID_TEST_BROKEN", str(tmp_path / "broken"))
        assert job.finish(job.command(disturbed, people, **SETTINGS), log, 1500) == 0, log.read_text()
    crashes = [
        len(re.findall(rf"GPU {gpu} of node .* failed: .*ECC error.* Its work", log.read_text())) for gpu in (0, 1)
    ]
    quarantines = re.findall(r"GPU (\d) of node .* is quarantined for (\d+) minutes", log.read_text())
    assert quarantines[0] == ("0", "10")
    assert {gpu for gpu, _ in quarantines} == {"0"}
    assert 1 <= crashes[0] <= 1 + len(quarantines)  # On a slow machine, the first one expires.
    assert crashes[1] == 1, "the trainer starts while GPU 0 is quarantined"

    assert job.finish(job.command(undisturbed, people, **SETTINGS), log) == 0, log.read_text()
    assert job.latents(Run(str(disturbed))) == job.latents(Run(str(undisturbed)))
    published = job.adapter_sha256(disturbed, "ada")
    assert published == job.adapter_sha256(undisturbed, "ada") != job.sft_sha256(Run(str(undisturbed)), "ada")
