"""KubeRay's `NewCluster` upgrade, which the chart uses without Istio, on two real Ray clusters.

The operator starts a second cluster, moves the Service to it, and later deletes the first without scaling it down.
The test takes these steps itself. It kills the old cluster, which is the worst case of a deletion.
"""

from __future__ import annotations

import pytest
import yaml

from magicid.adapters import certificates, provenance
from tests.cluster.chart.direct_endpoint import Client, deploy
from tests.cluster.manifests import ROOT
from tests.hosts import start_postgres
from tests.hosts.ray_nodes import start_node

pytestmark = [pytest.mark.distributed, pytest.mark.process_timing, pytest.mark.xdist_group("ray")]

MODEL = "face-world"
LONG_STEPS = 300  # This video must still be running when its cluster is deleted.


def test_an_upgrade_without_istio_loses_no_video(network, tmp_path):
    store, old_head, new_head = map(network.add, ("store", "old", "new"))
    database = start_postgres(store)
    key = store.run(f"python -m serve.admin add team database={database} 2>/dev/null").stdout.strip()
    certificates.make_files(tmp_path / "signing")
    config = yaml.safe_load((ROOT / "serve/config.yaml").read_text())
    config["applications"][0]["args"] |= {
        "recipe": MODEL,
        "adapters": str(tmp_path / "run"),
        "clips": str(tmp_path / "clips"),
        "database": database,
        "certificate": str(tmp_path / "signing" / certificates.CERTIFICATE_NAME),
        "private_key": str(tmp_path / "signing" / certificates.KEY_NAME),
        "api_replicas": 1,
        "max_replicas": 1,
        "replica_cpus": 1,
        "replica_gpus": 0,
        "max_steps": LONG_STEPS,
    }

    def start_cluster(head):
        start_node(head, "ray start --head --num-cpus=2 --num-gpus=0 --dashboard-host=0.0.0.0")
        deploy(network, head, config)
        client = Client(network, head, key)
        client.call("GET", "/healthz")
        return client

    old = start_cluster(old_head)
    finished = old.request_video(MODEL)
    _, clip_before_upgrade = old.download(finished)

    new = start_cluster(new_head)
    interrupted = new.request_video(MODEL, LONG_STEPS)  # Only the old cluster has a replica, which claims it.
    new.wait_for_status(interrupted, "in_progress")
    queued = [old.request_video(MODEL), new.request_video(MODEL)]
    old_head.kill()

    videos, clips = zip(*map(new.download, [finished, interrupted, *queued]), strict=True)
    assert [video["attempt"] for video in videos] == [1, 2, 1, 1]
    assert clips[0] == clip_before_upgrade
    root = (tmp_path / "signing" / certificates.ROOT_NAME).read_bytes()
    assert all(provenance.read(clip, root).trusted for clip in clips)
    assert len(list((tmp_path / "clips").rglob("*.mp4"))) == len(videos)
