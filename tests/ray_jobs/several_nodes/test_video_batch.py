"""A workbook's videos reach MinIO, while one worker is killed and one person withdraws their consent.

`held_videos` runs the real batch job on two workers. It holds back each video whose prompt says "forest" until the file
`release` exists, and writes its host's name to `held-<person>`. Each model load adds a line to `loads`.
"""

import io
import json

import pyarrow.parquet as pq
import pytest
import s3fs

from magicid import recipe, storage
from magicid.adapters import provenance
from magicid.people.privacy import consent
from magicid.runs.directory import Run
from tests.hosts import start_minio, wait_for
from tests.hosts.host import kill_child
from tests.people.lists.table_files import xlsx
from tests.ray_jobs.several_nodes import held_videos
from tests.serve import people

pytestmark = [pytest.mark.process_timing, pytest.mark.distributed, pytest.mark.xdist_group("ray")]

REQUESTS = """person,prompt,file
ada,a person nods in the snow,before
ada,a person nods in the forest,killed
bruno,a person nods in the forest,withdrawn
bruno,a person nods in the snow,never
chidi,a person nods in the snow,after
zoe,a person nods in the snow,unknown
"""


@pytest.fixture
def bucket(cluster, monkeypatch):
    """Start MinIO. Jobs on the head pass its credentials to their workers, as with `ray job submit --runtime-env`."""
    cluster.grow_to(2)
    credentials = start_minio(minio := cluster.network.add("minio"))
    job = {"RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps({"runtime_env": {"env_vars": credentials}})}
    monkeypatch.setattr(cluster.head, "environment", cluster.head.environment | credentials | job)
    yield s3fs.S3FileSystem(
        endpoint_url=f"http://127.0.0.1:{cluster.network.forward(minio, 9000)}",
        use_listings_cache=False,
        key=credentials["AWS_ACCESS_KEY_ID"],
        secret=credentials["AWS_SECRET_ACCESS_KEY"],
    )
    minio.kill()


@pytest.mark.timeout(900)
def test_a_workbook_is_delivered_despite_a_killed_worker_and_a_withdrawal(cluster, bucket, tmp_path):
    def results():
        return pq.read_table(io.BytesIO(bucket.cat("bucket/out/results.parquet"))).to_pylist()

    def holders():
        return {file.name: host for file in tmp_path.glob("held-*") if (host := file.read_text())}

    run = str(tmp_path / "run")
    log = tmp_path / "log"
    Run(run).open(recipe.load(people.RECIPE, {"sampling.steps": 2}), people.base_sha256())
    for seed, name in enumerate(["ada", "bruno", "chidi"]):
        people.publish(run, name, seed, "team")
    bucket.pipe("bucket/videos.xlsx", xlsx(REQUESTS))

    command = ["python", "-m", held_videos.__name__, run, "s3://bucket/videos.xlsx", "s3://bucket/out"]
    job = cluster.head.popen(command, log)
    try:
        wait_for(lambda: len(holders()) == 2 or job.poll() is not None, 400)
        assert len({*holders().values()}) == 2, log.read_text()
        cluster.kill_worker([host.name for host in cluster.workers].index(holders()["held-ada"]))
        consent.withdraw(run, "bruno")
        (tmp_path / "release").touch()
        assert job.wait(300) == 0, log.read_text()
    finally:
        kill_child(job)

    assert [row["status"] for row in results()] == ["completed"] * 2 + ["denied"] * 2 + ["completed", "invalid"]
    delivered = {f"bucket/out/{row['file']}": row for row in results() if row["file"]}
    assert bucket.find("bucket/out/videos") == sorted(delivered)
    for file, row in delivered.items():
        assert storage.sha256_bytes(video := bucket.cat(file)) == row["sha256"]
        assert provenance.read(video).claim.adapter_version == row["versions"]
    loads = (tmp_path / "loads").read_text().split()
    assert len(loads) == len({*loads}) <= 3, "two actors and one replacement each load the model once"

    cluster.head.run(f"python -m magicid.cli identities delete ada --run {run} --yes")
    assert bucket.find("bucket/out/videos") == ["bucket/out/videos/after.mp4"]
    assert [row["people"] for row in results()] == ["bruno", "bruno", "chidi", "zoe"]
