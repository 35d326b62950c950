"""A deployment on real Ray moves to MinIO, and then to another video model. Its client never changes."""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from unittest.mock import patch

import pytest
from starlette.testclient import TestClient

from magicid import adapters, storage
from magicid.runs.directory import Run
from serve.api import create_api
from serve.enrolment.reconciler import Reconciler
from serve.parts import open_database, open_parts
from serve.settings import load
from tests.object_store import s3_bucket
from tests.ray_jobs import job
from tests.serve.backup.site import magicid
from tests.serve.enrolling.tenant import PERSON, Tenant
from tests.serve.enrolment_bench import FakeJob, ok
from tests.serve.served import Served

SHORTENED = """
sampling.steps = 2
repository = { trained_clips = 4, base_clips = 4, sampling_steps = 2 }
selection = { static_pairs = 20, dynamic_pairs = 40 }
sft = { steps = 4, min_likeness = 0 }
stills.times = 0
hpo = { steps = 2, noise_draws = 2, validate_every = 0, rounds = 1 }
resources = { slots = 1, generator = { max_size = 1 } }
evaluation.clips = 0
"""


@pytest.mark.distributed
@pytest.mark.process_timing
@pytest.mark.xdist_group("ray")
@pytest.mark.timeout(2400)
def test_a_client_gets_videos_before_and_after_each_switch(tmp_path):
    for name in ("face-world", "demo"):
        (tmp_path / f"{name}.toml").write_text(f'name = "{name}"\nextends = "{name}"{SHORTENED}')
    disk = tmp_path / "run"
    data = f"data={tmp_path}/data"
    served = Served(disk, tmp_path, recipe=tmp_path / "face-world.toml", lease_s=30)

    def train(*arguments):
        log = tmp_path / "job.log"
        assert job.finish([sys.executable, "-m", "magicid.cli", *map(str, arguments)], log) == 0, log.read_text()[
            -3000:
        ]

    def switch(old, new):
        queued = without_ray().post("/v1/videos", json={"model": "face-world:42", "prompt": "a person nods"})
        open_database(settings.database_url).close()
        magicid("migrate", old, new, data, "--switch")
        served.settings |= {"adapters": new, "recipe": f"{new}/recipe.toml"}
        videos.append(ok(queued)["id"])

    def without_ray():
        """Return a client of the API alone, whose requests therefore stay in the queues."""
        current = load({key: str(value) for key, value in served.settings.items()} | {"enrolment": "true"})
        return TestClient(create_api(current, open_parts(current)), headers=tenant.headers)

    def check_videos():
        for name, identity in (("ada", "ada"), ("42", enrolled)):
            video = tenant.generate(f"face-world:{name}")
            version = adapters.served_version(str(served.settings["adapters"]), identity).version
            assert video["model"] == f"face-world:{identity}@{version}"
            videos.append(video["id"])
        for video in videos:
            tenant.wait_for(f"/v1/videos/{video}", lambda state: state["status"] == "completed")
            assert served.client.get(f"/v1/videos/{video}/content", headers=tenant.headers).status_code == 200

    def reconcile():
        """Do the dispatcher's part of an enrolment, so that one job trains both people. Return the charged time."""
        run = Run(str(served.settings["adapters"]))
        Reconciler(parts.enrolments, parts.photos, run, FakeJob(), max_attempts=3, catalog_s=0).reconcile()
        return sum(row["training_gpu_seconds"] for row in ok(without_ray().get("/v1/usage"))["data"])

    videos = []
    settings = load({key: str(value) for key, value in served.settings.items()})
    parts = open_parts(settings)
    tenant = Tenant(served, "face-world", "bruno")
    with patch.object(served, "client", without_ray()):
        enrolled = tenant.enrol()
    reconcile()
    train("run", "--recipe", settings.recipe, "--identities", job.write_people(tmp_path, "ada"), "--out", disk)
    charged = reconcile()
    assert charged > 0

    with s3_bucket(tmp_path / "minio.log", "minio") as bucket:
        moved = f"{bucket}/moved"
        successor = f"{bucket}/successor"
        with served.running():
            magicid("migrate", disk, moved, data)
            check_videos()
        switch(disk, moved)
        shutil.rmtree(disk)
        magicid("migrate", disk, moved, data, "--confirm-gone")

        with served.running():
            output = magicid("migrate", moved, successor, data, "--recipe", tmp_path / "demo.toml")
            check_videos()
        train(*shlex.split(re.search("`magicid (run .*?)`", output)[1]))
        switch(moved, successor)
        assert Run(successor).stored_base_sha256() != Run(moved).stored_base_sha256()
        assert reconcile() == charged

        with served.running():
            check_videos()
            assert tenant.call("DELETE", PERSON)["status"] == "complete"
        assert [name for name in storage.list_relative(bucket) if enrolled in name] == []
