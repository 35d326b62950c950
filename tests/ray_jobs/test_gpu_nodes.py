"""A production recipe on nodes with logical GPUs, where the job requests the same resources as on real ones.

`published_world` exports the package's small cartoon model in HunyuanVideo's layout, and `FACE_WORLD` adapts the recipe
to that model. In its keys, `__` stands for a dot.
"""

from __future__ import annotations

import pytest

from magicid import adapters
from magicid.runs import ledger
from magicid.runs.directory import Run
from tests.hosts.cluster import Cluster
from tests.published_world import published_world
from tests.ray_jobs import job

pytestmark = pytest.mark.soak  # several_nodes/test_pools.py loses a GPU node in `make test-distributed`

FACE_WORLD = {
    "backbone__prompt_template": "{}", "backbone__max_sequence_length": 20, "sampling__frames": 13, "sampling__fps": 8,
    "sampling__height": 48, "sampling__width": 48, "sampling__shift": 3.0, "hpo__steps": 4, "hpo__validate_every": 4,
}  # fmt: skip


@pytest.mark.timeout(1800)
def test_two_people_on_two_gpus_of_which_one_is_lost(network, tmp_path):
    """The lost node is not replaced, and the head has no GPU, so the run must finish on one GPU."""
    people = job.write_people(tmp_path, "ada", "bruno")
    model = published_world(tmp_path / "HunyuanVideo")
    out = tmp_path / "run"
    log = tmp_path / "log"
    cluster = Cluster(network, "--num-cpus=16 --num-gpus=1", dashboard=True)
    cluster.grow_to(2)
    command = ["ray", "job", "submit", "--", "python", "-m", "ray_jobs.customize"]
    process = cluster.add_client().popen(
        [*command, *job.on_gpus("hunyuan-480p", people, out, model, **FACE_WORLD)], log
    )
    job.wait_for(lambda: len(job.clips(out)) >= 2, process, log)
    cluster.kill_worker(0)
    process.wait(1500)
    assert process.returncode == 0, log.read_text()[-4000:]
    assert {name: record.state for name, record in ledger.read(Run(str(out))).items()} == {
        "ada": ledger.DONE,
        "bruno": ledger.DONE,
    }
    assert [len(adapters.list_versions(str(out), name)) for name in ("ada", "bruno")] == [1, 1]
    parts = list((out / "scored" / "ada").glob("part-*.parquet"))
    assert len(parts) <= 7, "a file for each block of clips, not for each clip"
