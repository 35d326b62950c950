"""On a real Ray node, health checks need no token, and the preStop hook of cluster/kuberay drains the node."""

from __future__ import annotations

import time

import pytest
import ray

from tests.cluster.manifests import container, ray_clusters
from tests.hosts import wait_for

pytestmark = [pytest.mark.process_timing, pytest.mark.distributed, pytest.mark.xdist_group("ray")]

RUNNING = {}  # The driver keeps its actor and call here.


@ray.remote(num_cpus=0.5)
class Work:
    def run(self, end):
        while not end.exists():
            time.sleep(0.1)
        return "finished"


def start_work(host, end):
    actor = Work.options(label_selector={"host": host}).remote()
    ray.get(actor.__ray_ready__.remote())
    RUNNING.update(actor=actor, call=actor.run.remote(end))


def accepts_work(host):
    actor = Work.options(label_selector={"host": host}).remote()
    return bool(ray.wait([actor.__ray_ready__.remote()], timeout=3)[0])


def finish_work():
    result = ray.get(RUNNING["call"])
    ray.kill(RUNNING["actor"])
    return result


def live_hosts():
    return [node["NodeManagerHostname"] for node in ray.nodes() if node["Alive"]]


def test_stopping_pod_finishes_its_work_accepts_no_new_work_and_exits(cluster, driver, tmp_path):
    (group,) = (g for g in ray_clusters()["serve"]["workerGroupSpecs"] if g["groupName"] == "gpu-spot")
    cluster.grow_to(1)
    pod = cluster.workers[0]
    end = tmp_path / "end"
    log = tmp_path / "hook.log"
    for route in ("local_raylet_healthz", "healthz"):
        probe = f"curl -s --retry 30 --retry-delay 1 --retry-all-errors --fail http://127.0.0.1:52365/api/{route}"
        assert "success" in pod.run(probe).stdout

    driver.call(start_work, host=pod.name, end=end)
    assert pod.name in driver.call(live_hosts)
    pod.environment["RAY_ADDRESS"] = cluster.head.environment["RAY_ADDRESS"]  # KubeRay sets it in every pod.
    hook = pod.popen(container(group["template"])["lifecycle"]["preStop"]["exec"]["command"], log)
    has_sent_request = wait_for(lambda: any(line.startswith("sleep") for line in pod.processes().values()), 60)
    assert has_sent_request, log.read_text()
    assert not driver.call(accepts_work, host=pod.name)
    assert hook.poll() is None
    end.touch()
    assert driver.call(finish_work) == "finished"
    assert wait_for(lambda: pod.name not in driver.call(live_hosts), 60), log.read_text()
    cluster.kill_worker(0)
    hook.wait()
