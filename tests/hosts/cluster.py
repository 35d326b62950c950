"""A Ray cluster with one node on each host, which a test can grow, damage and repair."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from tests.hosts import Host, Network, join_ray, start_ray

# Detect dead nodes within seconds. Ray's defaults suit real networks and would only slow the tests down.
QUICK_FAILURE_DETECTION = {
    "RAY_health_check_initial_delay_ms": "2000",
    "RAY_health_check_period_ms": "1000",
    "RAY_health_check_timeout_ms": "5000",
    "RAY_health_check_failure_threshold": "3",
    "RAY_gcs_rpc_server_reconnect_timeout_s": "10",
    "RAY_gcs_server_request_timeout_seconds": "10",
}
HEALTH_CHECK_S = 20  # The cluster declares a node dead after this long without a response.
RAYLET = "/raylet/raylet "


class Cluster:
    """A head without CPUs, and workers that have the Ray label `host` with their name.

    Args:
        resources: The workers' options of `ray start`. Logical GPUs need no real ones.
        dashboard: Also start the job server for `ray job submit`.
    """

    def __init__(self, network: Network, resources: str = "--num-cpus=2", *, dashboard: bool = False) -> None:
        self.network = network
        self._resources = resources
        self._dashboard = dashboard
        network.environment |= QUICK_FAILURE_DETECTION
        self.head = network.add("head")
        self.workers: list[Host] = []

    def grow_to(self, workers: int) -> None:
        """Start the head unless it runs, and then new workers until at least so many are alive."""
        if not self.head.runs(RAYLET):
            self.kill()
            start_ray(self.head, dashboard=self._dashboard)
        self.workers = [host for host in self.workers if host.runs(RAYLET)]
        with ThreadPoolExecutor() as threads:
            list(threads.map(self._join, [self._add_host() for _ in range(workers - len(self.workers))]))

    def add_worker(self, resources: str) -> str:
        """Start a worker with other resources, and return its name."""
        host = self._add_host()
        self._join(host, resources)
        return host.name

    def _add_host(self) -> Host:
        self.workers.append(self.network.add(f"node-{len(self.network.hosts)}"))
        return self.workers[-1]

    def _join(self, host: Host, resources: str = "") -> None:
        join_ray(self.head, host, f"{resources or self._resources} --labels=host={host.name}")

    def kill_worker(self, index: int) -> None:
        """Kill all processes of one of `workers`."""
        self.workers.pop(index).kill()

    def add_client(self) -> Host:
        """Start a host outside the cluster, whose `ray job` commands go to the head."""
        client = self.network.add("client")
        client.environment["RAY_ADDRESS"] = f"http://{self.head.address}:8265"
        return client

    def nodes(self) -> list[Host]:
        """Return all nodes, with the head first."""
        return [self.head, *self.workers]

    def kill(self) -> None:
        """Kill the processes of all nodes."""
        for host in self.nodes():
            host.kill()
        self.workers = []
