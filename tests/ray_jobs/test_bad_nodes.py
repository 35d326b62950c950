"""A job and `magicid check` name a misconfigured host, which is repaired step by step on one cluster.

The fixture `network` creates isolated hosts that share `tmp_path`, but have their own working folder (`host.data`,
which they see as /srv/data). The worker has three faults in turn: another magicid release, a private copy of the run
directory, and other model weights.
"""

import re
import shutil

import pytest

from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri
from magicid.version import VERSION
from tests.hosts import start_ray
from tests.hosts.host import ROOT

pytestmark = [pytest.mark.distributed, pytest.mark.process_timing, pytest.mark.xdist_group("ray")]

WEIGHTS = ROOT / "magicid/world/weights"
# A trainer with a whole CPU does not start ahead of its stage.
RECIPE = "--recipe demo --backbone.path=models/video --sft.auto_caption=false --resources.worker_cpus=1"


def test_a_bad_node_is_named_and_no_person_is_blamed(network, tmp_path):
    head = network.add("head")
    worker = network.add("node-a")
    node = f"node node-a ({worker.address})"
    run = Run(str(tmp_path / "run"))
    shutil.copytree(WEIGHTS / "demo_video", head.data / "models/video")
    shutil.copytree(WEIGHTS / "video", worker.data / "models/video")
    shutil.copytree(ROOT / "examples/identities/ada", tmp_path / "identities/ada")
    (tmp_path / "ada.jsonl").write_text((ROOT / "examples/demo.jsonl").read_text().splitlines()[0])
    head.run(f"mkdir {run.location} && ln -s {run.location} run")
    for package in ("magicid", "ray_jobs"):
        worker.run(f"mkdir -p old/{package} && echo '__version__ = \"0.4.0\"' >old/{package}/__init__.py")
    worker.environment["PYTHONPATH"] = f"/srv/data/old:{ROOT}"
    start_ray(head, [worker], "--num-cpus=3")

    def error_of_job():
        command = f"python -m ray_jobs.customize {RECIPE} --identities {tmp_path}/ada.jsonl --out run"
        job = head.run(command, check=False)
        assert job.returncode == 2, job.stdout
        assert sum(not re.search(r" ada: \d+ of \d+", line) for line in job.stdout.splitlines()) < 15, job.stdout
        record = ledger.read(run)["ada"]
        assert (record.state, record.problem, record.attempts) == (ledger.RUNNING, None, {})
        return job.stdout

    assert f"error {node} has magicid 0.4.0 instead of {VERSION}" in error_of_job()

    worker.run(f"rm -r old && cp -r {run.location} run")
    assert f"error {node} does not share --out /srv/data/run" in error_of_job()
    assert not (worker.data / "run/identities").exists()

    worker.run(f"rm -r run && ln -s {run.location} run")
    assert f"error {node} has another model at backbone.path models/video" in error_of_job()
    assert run.has(identity_uri("ada")), "the job resumed, and the photo check needs no video model"
    assert not list(tmp_path.glob("run/**/*.safetensors"))

    check = head.run(f"magicid check {RECIPE} --out run --hpo.steps=0", check=False)
    assert check.returncode == 1, check.stdout
    assert f"node head ({head.address}): passed (magicid {VERSION}, models, --out)" in check.stdout
    assert f"{node}: has another model at backbone.path" in check.stdout
    assert "needs 1 of 3 CPUs" in check.stdout
