"""On a real Ray node, health checks need no token, and a pod of cluster/kuberay drains and ends on SIGTERM."""

from __future__ import annotations

import time

import psutil
import pytest
import ray

from tests.cluster.manifests import DRAIN_VARIABLE, drain_s, ray_clusters
from tests.hosts import wait_for
from tests.hosts.ray_nodes import SMALL_NODE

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


def is_draining():
    return bool(ray._private.state.state.get_draining_nodes())


def live_hosts():
    return [node["NodeManagerHostname"] for node in ray.nodes() if node["Alive"]]


def test_stopping_pod_finishes_its_work_accepts_no_new_work_and_exits(cluster, driver, tmp_path):
    (group,) = (g for g in ray_clusters()["serve"]["workerGroupSpecs"] if g["groupName"] == "gpu-spot")
    cluster.grow_to(0)
    pod = cluster.network.add("pod")
    pod.environment[DRAIN_VARIABLE] = str(drain_s(group["template"]["spec"]))
    end = tmp_path / "end"
    log = tmp_path / "ray.log"
    options = f"--address={cluster.head.address}:6379 --node-ip-address={pod.address} --num-cpus=2 --labels=host=pod"
    parent = pod.popen(f"ray start --block {options} {SMALL_NODE}".split(), log)  # KubeRay runs this command.
    for route in ("local_raylet_healthz", "healthz"):
        probe = f"curl -s --retry 120 --retry-delay 1 --retry-all-errors --fail http://127.0.0.1:52365/api/{route}"
        assert "success" in pod.run(probe).stdout

    driver.call(start_work, host=pod.name, end=end)
    assert pod.name in driver.call(live_hosts)
    (container,) = psutil.Process(parent.pid).children()
    container.terminate()
    assert wait_for(lambda: driver.call(is_draining), 60), log.read_text()
    assert not driver.call(accepts_work, host=pod.name)
    assert parent.poll() is None
    end.touch()
    assert driver.call(finish_work) == "finished"
    assert wait_for(lambda: parent.poll() is not None, 60), log.read_text()
    assert wait_for(lambda: pod.name not in driver.call(live_hosts), 60)
