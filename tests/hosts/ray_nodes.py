"""Starts Ray on hosts with `ray start`, as on real machines."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import tenacity

from tests import offline_ray
from tests.conftest import RAY_SETTINGS
from tests.hosts.host import Host, wait_for

RAY_ENVIRONMENT = {
    **RAY_SETTINGS,
    **offline_ray.ENVIRONMENT,
    # Every process would export its metrics every ten seconds.
    "RAY_metrics_report_interval_ms": "600000",
    # Workers and proxies start slowly on a busy machine.
    "RAY_worker_register_timeout_seconds": "300",
    "RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S": "120",
    "RAY_SERVE_PROXY_HEALTH_CHECK_TIMEOUT_S": "60",
}
# By default, each node would size itself by the machine's free memory, and poll all of its log files.
SMALL_NODE = "--object-store-memory=200000000 --memory=8000000000 --include-log-monitor=false"


def start_ray(
    head: Host, workers: Sequence[Host] = (), resources: str = "--num-cpus=2", *, dashboard: bool = False
) -> None:
    """Start a head without CPUs, and its workers. `ray job` and `serve deploy` need the dashboard, at port 8265."""
    options = f"--num-cpus=0 --num-gpus=0 --include-dashboard={dashboard} --dashboard-host={head.address}"
    start_node(head, f"ray start --head {options}")
    head.environment["RAY_ADDRESS"] = f"{head.address}:6379"
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda worker: join_ray(head, worker, resources), workers))
    if dashboard:
        wait_for_job_server(head)


def join_ray(head: Host, worker: Host, resources: str = "--num-cpus=2") -> None:
    """Add a worker to the head's cluster. `resources` holds options of `ray start`."""
    start_node(worker, f"ray start --address={head.address}:6379 {resources}")


@tenacity.retry(
    stop=tenacity.stop_after_attempt(4), retry=tenacity.retry_if_exception_type(AssertionError), reraise=True
)
def start_node(host: Host, command: str) -> None:
    """Run a `ray start` command, and repeat it if a busy machine misses Ray's start-up time limit."""
    # Ray would take its address from the default route, which a host lacks.
    command += f" --node-ip-address={host.address} {SMALL_NODE}"
    host.run(f"{command} >/tmp/ray.log 2>&1 || {{ cat /tmp/ray.log; kill -KILL 0; }}")


def wait_for_job_server(head: Host) -> None:
    """Wait for the head's job agent, which may start after `ray start` has returned."""
    probe = f"curl -sf http://{head.address}:52365/api/healthz"
    assert wait_for(lambda: head.run(probe, check=False).returncode == 0, 240), "the head's job agent does not respond"
