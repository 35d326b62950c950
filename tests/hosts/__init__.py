"""Several Linux hosts on one machine, for tests of what crosses a network.

    def test_something(network):
        head, worker = network.add("head"), network.add("node-a")
        start_ray(head, [worker])
        network.cut(worker)

The hosts are namespaces, so they need root, and share a kernel and a clock. They have no route out and no DNS, and
they vanish with all their processes when the test's process ends.
"""

from tests.hosts.host import Host, wait_for
from tests.hosts.network import Network
from tests.hosts.ray_nodes import join_ray, start_ray
from tests.hosts.stores import start_minio, start_postgres

__all__ = ["Host", "Network", "join_ray", "start_minio", "start_postgres", "start_ray", "wait_for"]
