"""The shared cluster. It starts without workers, and each test adds those that it needs."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.hosts import Network
from tests.hosts.cluster import Cluster
from tests.hosts.driver import Driver
from tests.hosts.host import ROOT


@pytest.fixture(scope="package")
def cluster(tmp_path_factory):
    """Start a head. All hosts share the tests' temporary folders, and inject the faults that an identity's id names."""
    with Network(tmp_path_factory.getbasetemp()) as network:
        network.environment |= {"PYTHONPATH": f"{ROOT}/tests/ray_jobs/poison:{ROOT}"}
        network.environment["MAGICID_POISON"] = str(tmp_path_factory.mktemp("poison"))
        cluster = Cluster(network, "--num-cpus=4 --num-gpus=1")
        cluster.grow_to(0)
        yield cluster


@pytest.fixture(scope="module")
def driver(cluster, tmp_path_factory):
    """Connect a driver. Each file has its own, so that Ray reuses no worker process that another file has patched."""
    with closing(Driver(cluster, tmp_path_factory.mktemp("driver") / "log")) as driver:
        yield driver
