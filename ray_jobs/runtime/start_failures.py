"""Reports why Ray cannot start a worker. Ray retries every minute, and writes the reason only to a log on the node.

The driver reads those logs from the stream that `log_to_driver=True` would print whole. Ray has no public way to filter
that stream, so this module uses the driver's internal subscriber, which Ray closes at its shutdown. It also passes on
a worker's warning that it is slower than planned, which the user would not see otherwise.
"""

from __future__ import annotations

import re
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import ray

from magicid.utils._private_names import using_private_names
from magicid.utils.slowdowns import SLOWDOWN
from magicid.utils.terminal import escape_controls

if TYPE_CHECKING:
    from ray.job_submission import JobSubmissionClient

_WITHOUT_LOGS = "failed starts and slowdowns of workers are reported only in their nodes' logs"
_RAYLET_LOG = "raylet.err"  # A process writes its errors there until it has registered as a worker.
_NOT_REGISTERED = "have not registered within the timeout"
_TRAINER_FAILED = "failed to initialize"  # Ray Train logs this about its workers, and then starts them again.
_REASON_LINES = 12
_TAIL_LINES = 50
_LINE_CHARACTERS = 500
_COLOUR = re.compile(r"\x1b\[[\d;]*m")
_INFO_LINE = re.compile(r"\[[^]]* I \d+ \d+\] ")  # The level is the letter after the time.
_EXCEPTION_LINE = re.compile(r"[\w.]+(Error|Exception): ")
_NUMBERS = re.compile(r"[\da-f]*\d[\da-f]*")  # Times and ids differ between the repetitions of one failure.


class StartFailures:
    """Finds failed starts in the nodes' logs, and reports each different one once."""

    def __init__(self, report: Callable[[str], object]) -> None:
        self._report = report
        self._recent: defaultdict[str, deque[str]] = defaultdict(lambda: deque(maxlen=_REASON_LINES))
        self._reported: set[tuple[str, str]] = set()

    def read(self, batch: Mapping[str, Any]) -> None:
        """Read new `lines` of one log. Ray names the node as `ip`, and the log's process as `pid` and `actor_name`."""
        node = batch["ip"]
        lines = [_COLOUR.sub("", line) for line in batch["lines"] if line.strip() and not _INFO_LINE.match(line)]
        if batch["pid"] == "raylet":
            recent = self._recent[node]
            for line in lines:
                recent.append(line)
                if _NOT_REGISTERED in line:
                    self._report_new(f"Ray cannot start a worker on node {node}", recent, f"the node's {_RAYLET_LOG}")
                    recent.clear()
        elif batch.get("actor_name") == "TrainController" and any(_TRAINER_FAILED in line for line in lines):
            reason = list(filter(_EXCEPTION_LINE.match, lines)) or lines  # Its tracebacks have hundreds of lines.
            self._report_new("Ray Train cannot start a worker", reason[-_REASON_LINES:], "Ray Train's log")
        else:
            for message in filter(None, (line.partition(SLOWDOWN)[2] for line in lines)):
                if (key := (_NUMBERS.sub("", message), node)) not in self._reported:
                    self._reported.add(key)
                    self._report(f"warning on node {node}, {escape_controls(message[:_LINE_CHARACTERS])}")

    def _report_new(self, problem: str, lines: Iterable[str], source: str) -> None:
        by_pattern = {(problem, _NUMBERS.sub("", line)): line for line in lines}
        if by_pattern.keys() <= self._reported:
            return
        self._reported.update(by_pattern)
        reason = "\n".join(f"  {escape_controls(line[:_LINE_CHARACTERS])}" for line in by_pattern.values())
        action = "If there is no progress, stop the job or endpoint, fix the cause, and run the same command again."
        self._report(f"warning {problem}, and keeps trying. From {source}:\n{reason}\n{action}")


@using_private_names("ray", otherwise=_WITHOUT_LOGS)
def watch(report: Callable[[str], object]) -> None:
    """Report the connected cluster's failed starts from a background thread, until Ray shuts down."""
    worker: Any = ray._private.worker.global_worker
    if not worker.connected or not hasattr(worker, "gcs_log_subscriber"):  # A Ray Client has no such stream.
        return
    subscriber = worker.gcs_log_subscriber
    subscriber.subscribe()
    job_id = worker.current_job_id.hex()
    failures = StartFailures(report)

    @using_private_names("ray", otherwise=_WITHOUT_LOGS)
    def follow() -> None:
        with suppress(OSError, ray.exceptions.RpcError):  # The job's own calls report a lost cluster.
            while not worker.threads_stopped.is_set():
                batch = subscriber.poll()
                if batch and batch["job"] in (None, "", job_id):
                    failures.read(batch)

    # `ray.shutdown` joins `logger_thread`, so the polling ends before the interpreter exits.
    worker.logger_thread = threading.Thread(target=follow, name="start-failures", daemon=True)
    worker.logger_thread.start()


class HeadLog:
    """Finds failed starts through the head's dashboard, for a submitted job that has no driver yet."""

    def __init__(self, report: Callable[[str], object]) -> None:
        self._failures = StartFailures(report)
        self._earlier: set[str] | None = None

    @using_private_names("ray", otherwise=_WITHOUT_LOGS)
    def poll(self, client: JobSubmissionClient) -> None:
        """Read the end of the log. Failures that it holds at the first call belong to earlier jobs."""
        from ray.util import state
        from ray.util.state.exception import RayStateApiException

        is_live_head: list[Any] = [("is_head_node", "=", True), ("state", "=", "ALIVE")]
        # This is only a diagnosis. The job's own status reports a lost cluster.
        with suppress(RayStateApiException, OSError, RuntimeError, ValueError):
            for node in state.list_nodes(client.get_address(), filters=is_live_head):
                # `state.get_log` does not accept the dashboard's URL, so the client requests the same route.
                query = {"node_id": node.node_id, "filename": _RAYLET_LOG, "lines": _TAIL_LINES}
                text = client._do_request("GET", "/api/v0/logs/file", params=query).text
                if self._earlier is None:
                    self._earlier = {line for line in text.splitlines() if _NOT_REGISTERED in line}
                lines = [line for line in text.splitlines() if line not in self._earlier]
                self._failures.read({"ip": node.node_ip, "pid": "raylet", "lines": lines})
