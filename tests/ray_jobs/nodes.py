"""A single Ray head on loopback, which needs no root. `tests.hosts` starts clusters of several nodes."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

from tests.ray_jobs.job import free_ports

START_S = 240  # generous, for a busy machine
NO_LOG_MONITOR = "--include-log-monitor=false"  # it polls all log files for a driver that prints none of them


class Node:
    """One `ray start --block` process and its descendants."""

    def __init__(self, arguments: list[str], environment: dict[str, str], log: Path) -> None:
        self.log = log
        self._arguments = arguments
        self._environment = environment
        self._start()

    def _start(self) -> None:
        ray = Path(sys.executable).parent / "ray"
        with self.log.open("wb") as output:
            self.process = subprocess.Popen(
                [str(ray), "start", "--block", "--disable-usage-stats", NO_LOG_MONITOR, *self._arguments],
                env=self._environment,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def wait_until_up(self) -> None:
        """Wait until the node has joined. Restart it if it misses Ray's 30 s start limit, as on a busy machine."""
        end = time.monotonic() + START_S
        while "Ray runtime started" not in self.log.read_text():
            assert time.monotonic() < end, f"a node does not start: {self.log.read_text()[-3000:]}"
            if not self.alive:
                self.kill()
                self._start()
            time.sleep(0.2)

    @property
    def alive(self) -> bool:
        """Whether its `ray start` still blocks."""
        return self.process.poll() is None

    def processes(self) -> dict[int, str]:
        """Return the command lines of the node's processes, by process id."""
        return session(self.process.pid)

    def signal(self, number: int) -> None:
        """Send a signal to all its processes."""
        for pid in self.processes():
            send(pid, number)

    def kill(self) -> None:
        """Send SIGKILL to all of the node's processes, as if the machine lost power."""
        end = time.monotonic() + 60
        while self.processes() and time.monotonic() < end:
            self.signal(signal.SIGKILL)
            self.process.poll()
            time.sleep(0.1)
        self.process.wait(60)


@contextlib.contextmanager
def alone(folder: Path, *more: str) -> Iterator[dict[str, str]]:
    """Start a single Ray head with token authentication, and yield the environment for submitting jobs to it.

    `more` holds extra options for `ray start`.
    """
    gcs, dashboard, agent = free_ports(3)
    environment = {**os.environ, "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": uuid.uuid4().hex}
    # A job finds `python` on the head's PATH, so put this interpreter first even if its environment is not activated.
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment.get('PATH', '')}"
    environment.pop("RAY_ADDRESS", None)
    # A job joins the head that last wrote its address to this folder, so heads must not share it.
    environment["RAY_TMPDIR"] = tempfile.mkdtemp(prefix="mc-")
    options = ["--head", "--num-cpus=2", "--dashboard-host=127.0.0.1", "--node-ip-address=127.0.0.1"]
    options += [f"--port={gcs}", f"--dashboard-port={dashboard}", f"--dashboard-agent-listen-port={agent}"]
    head = Node([*options, *more], environment, folder / "head.log")
    try:
        head.wait_until_up()
        submitter = {**environment, "RAY_ADDRESS": f"http://127.0.0.1:{dashboard}"}
        ray = Path(sys.executable).parent / "ray"
        end = time.monotonic() + START_S
        while subprocess.run([str(ray), "job", "list"], env=submitter, capture_output=True).returncode != 0:
            assert head.alive, head.log.read_text()[-3000:]
            assert time.monotonic() < end, "the head does not answer"
            time.sleep(1)
        yield submitter
    finally:
        head.kill()  # a graceful shutdown takes half a minute
        shutil.rmtree(environment["RAY_TMPDIR"], ignore_errors=True)


def session(leader: int) -> dict[int, str]:
    """Return the command lines of a session's processes, by process id (Linux only)."""
    processes = {}
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            state, _, _, session_id = (entry / "stat").read_text().rsplit(")", 1)[1].split()[:4]
            if int(session_id) == leader and state != "Z":
                line = (entry / "cmdline").read_bytes().replace(b"\0", b" ")
                processes[int(entry.name)] = line.decode(errors="replace").strip()
        except OSError, ValueError:
            continue  # the process exited in the meantime
    return processes


def send(pid: int, number: int) -> None:
    """Send a signal to a process, unless it has already exited."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)
