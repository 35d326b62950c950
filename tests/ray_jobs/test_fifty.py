"""Fifty people of three tenants run through `ray job submit`, a node is lost, and the status stays accurate."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from magicid import adapters
from magicid.operations import status
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.world.renderer import render_photos, sample_people
from tests.hosts.cluster import Cluster
from tests.ray_jobs import job
from tests.soak_size import sized

pytestmark = [pytest.mark.soak, pytest.mark.timeout(5400)]

TENANTS = sized(full={"north": 8, "south": 12, "west": 30}, small={"north": 1, "south": 1, "west": 1})
PEOPLE = sum(TENANTS.values())
LOST_AT = sized(full=10, small=1)  # the node is killed once this many identities are done
PHOTOS = 4
END_S = 4800
REDUCED = {
    "stills.times": 0,
    "repository.trained_clips": 4,
    "repository.base_clips": 4,
    "sampling.steps": 3,
    "sft.steps": 8,
    "hpo.steps": 8,
    "hpo.batch_size": 2,
    "hpo.noise_draws": 2,
    "hpo.validate_every": 0,
    "trainer.checkpoint_every": 4,
    "evaluation.clips": 0,
    "selection.motion_tolerance": 9,
}


def write_people(folder: Path) -> Path:
    """Render face-world photos of all people, and write their manifest."""
    owners = [name for name, count in TENANTS.items() for _ in range(count)]
    rows = []
    looks = sample_people(len(owners), 4_500_000)
    for number, owner in enumerate(owners):
        places = []
        for photo, pixels in enumerate(render_photos(looks[number], PHOTOS, 4_500_000 + number)):
            file = folder / "photos" / f"{number:02d}-{photo}.png"
            file.parent.mkdir(exist_ok=True)
            Image.fromarray(np.asarray(pixels)).save(file)
            places.append(str(file))
        rows.append({"id": f"{owner}-{number:02d}", "owner": owner, "photos": places, "consent": f"form-{number}"})
    manifest = folder / "people.jsonl"
    manifest.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return manifest


def test_fifty_people_survive_a_lost_machine(network, tmp_path):
    out = tmp_path / "run"
    run = Run(str(tmp_path / "run"))
    options = [f"--{key}={value}" for key, value in REDUCED.items()] + ["--fleet.weights={west = 2}"]
    options += sized(full=[], small=["--fleet.window=2"])  # A second wave must remain when the node is lost.
    arguments = ["python", "-m", "ray_jobs.customize", "--recipe", "face-world"]
    arguments += ["--identities", str(write_people(tmp_path)), "--out", str(out), *options]
    cluster = Cluster(network, dashboard=True)
    began = time.monotonic()
    cluster.grow_to(2)
    client = cluster.add_client()

    def ray_job(*words: str) -> str:
        return client.run(shlex.join(["ray", "job", *words]), check=False).stdout

    assert "submitted successfully" in ray_job("submit", "--no-wait", "--submission-id", "fifty", "--", *arguments)

    def done() -> int:
        return status.read(run).states[ledger.DONE]

    def wait(until: int) -> None:
        while done() < until and status.read(run).driver.state == status.DRIVING:
            assert time.monotonic() - began < END_S, ray_job("logs", "fifty")[-3000:]
            time.sleep(5)

    while not (out / "ledger").exists():
        assert time.monotonic() - began < END_S, ray_job("logs", "fifty")[-3000:]
        time.sleep(1)
    wait(LOST_AT)
    at_loss = done()
    assert LOST_AT <= at_loss < PEOPLE, ray_job("logs", "fifty")[-3000:]
    cluster.kill_worker(0)
    wait(10**9)
    while "RUNNING" in ray_job("status", "fifty"):  # its report is still to be written
        time.sleep(5)
    assert "succeeded" in ray_job("status", "fifty"), ray_job("logs", "fifty")[-3000:]
    print(f"lost a machine at {at_loss} done; {time.monotonic() - began:.0f} s in all")
    shown = subprocess.run(
        [sys.executable, "-m", "magicid.cli", "status", str(out)], cwd=job.ROOT, capture_output=True, text=True
    )
    print(shown.stdout)
    assert shown.returncode == 0, shown.stderr
    assert f"finished  {PEOPLE} of {PEOPLE} identities" in shown.stdout
    final_status = status.read(run)
    assert dict(final_status.states) == {ledger.DONE: PEOPLE}
    assert Counter(record.owner for record in final_status.records) == TENANTS
    for record in final_status.records:  # each identity has exactly the version that the status reports
        (version,) = adapters.list_versions(str(out), record.identity_id)
        assert version.version == record.adapter
        assert job.adapter_sha256(out, record.identity_id)
    assert final_status.driver.state == "ended"
