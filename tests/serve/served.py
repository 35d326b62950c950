"""Runs the server in its own processes, as `magicid serve` does, and provides a client for it."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import psutil

from magicid.clips.mp4 import decode_mp4
from tests.ray_jobs.job import ROOT, free_ports, kill_all, session_processes

KEY = "test-key-0123456789-0123456789-0123456789"
ACTIONS = ("nods", "jumps", "waves", "talks")
# The tolerance in grey levels. An error of 1e-5 in the latents flips roundings, which H.264 spreads (0.6 was observed).
# Clips of different adapters differ by 3 or more.
SAME = 1.0


class Served:
    """A server whose data is in `folder`. After a restart it uses the same database.

    Args:
        settings: Values of `serve.settings.ServeSettings`.
    """

    def __init__(self, run: Path, folder: Path, **settings: object) -> None:
        self.log = folder / "log"
        self.settings = {"adapters": run, "data": folder / "data", "lease_s": 3, "max_steps": 1000}
        self.settings |= {"enrolment": False, **settings}  # Enrolment starts Ray's dashboard, which takes time.
        self.process: subprocess.Popen[bytes] | None = None
        self.client = httpx.Client(headers={"Authorization": f"Bearer {KEY}"}, timeout=30)

    def start(self) -> None:
        """Start the server and wait until it is ready. Until then, it must respond with 503 and Retry-After."""
        (port,) = free_ports(1)
        self.client.base_url = f"http://127.0.0.1:{port}"
        settings = [f"{key}={value}" for key, value in self.settings.items()]
        environment = {**os.environ, "MAGICID_API_KEY": KEY, "PYTHONUNBUFFERED": "1"}
        environment.pop("RAY_ADDRESS", None)
        log_offset = self.log.stat().st_size if self.log.exists() else 0
        with self.log.open("ab") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "serve.local", "--port", str(port), *settings],
                cwd=ROOT,
                env=environment,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                # A shell's background job ignores SIGINT, and the server would inherit that.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )

        def settled() -> bool:
            assert self.process is not None
            with contextlib.suppress(httpx.TransportError):
                response = self.client.get("/v1/videos")
                assert response.status_code == 200 or (response.status_code, "retry-after" in response.headers) == (
                    503,
                    True,
                )
            return self.process.poll() is not None or "Ctrl-C ends it" in self.log.read_text()[log_offset:]

        end = time.monotonic() + 600
        while not settled():
            assert time.monotonic() < end, self.log.read_text()[-3000:]
            time.sleep(0.2)
        assert self.process.poll() is None, self.log.read_text()[-3000:]

    @contextlib.contextmanager
    def running(self) -> Iterator[Served]:
        """Start the server, and end all of its processes after the block."""
        try:
            self.start()
            yield self
        finally:
            self.stop()
            self.kill_all()

    def add_tenant(self, name: str) -> str:
        """Add a tenant to the running server, and return its API key."""
        command = [sys.executable, "-m", "serve.admin", "add", name, f"data={self.settings['data']}"]
        return subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout.strip()

    def wait(self, condition: Callable[[], Any], timeout_s: float = 120, pause_s: float = 0.1) -> Any:
        """Poll until the condition returns a true value, and return that value."""
        end = time.monotonic() + timeout_s
        while not (value := condition()):
            assert self.process is None or self.process.poll() is None, self.log.read_text()[-3000:]
            assert time.monotonic() < end, f"timed out:\n{self.log.read_text()[-3000:]}"
            time.sleep(pause_s)
        return value

    def kill(self, name: str) -> int:
        """Send SIGKILL to this server's processes with `name` in their command line, and return their number."""
        assert self.process is not None
        pids = [pid for pid, command in session_processes(self.process).items() if name in command]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        return len(pids)

    def memory(self, name: str) -> int:
        """Return the resident memory, in bytes, of the processes with `name` in their command line."""
        assert self.process is not None
        pids = [pid for pid, command in session_processes(self.process).items() if name in command]
        assert pids
        return sum(psutil.Process(pid).memory_info().rss for pid in pids)

    def kill_all(self) -> None:
        """Send SIGKILL to every process of this server, including Ray's."""
        assert self.process is not None
        kill_all(self.process)

    def stop(self, signal_number: int = signal.SIGINT) -> None:
        """Stop the server with a signal, by default with Ctrl-C as a user does."""
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal_number)
            try:
                self.process.wait(60)
            except subprocess.TimeoutExpired:
                self.kill_all()

    def post(self, identity_id: str | None, number: int, **fields: object) -> dict[str, Any]:
        """Request a video whose prompt and seed derive from `number`. Retry until it is accepted, as clients do."""
        model = "face-world" if identity_id is None else f"face-world:{identity_id}"
        body = {"model": model, "prompt": prompt(number), "seed": number, "num_inference_steps": 4, **fields}
        end = time.monotonic() + 300  # Ray Serve is slow to notice a dead proxy.
        while time.monotonic() < end:
            try:
                response = self.client.post("/v1/videos", json=body, headers={"Idempotency-Key": f"{number}"})
                if response.status_code == 200:
                    return dict(response.json())
                assert response.status_code in (429, 500, 503), response.text
            except httpx.TransportError:
                pass
            time.sleep(0.3)
        raise AssertionError("the server does not respond")

    def get(self, video_id: str) -> dict[str, Any] | None:
        """Return a video's JSON, or None while the server does not respond."""
        try:
            response = self.client.get(f"/v1/videos/{video_id}")
        except httpx.TransportError:
            return None
        return dict(response.json()) if response.status_code == 200 else None

    def finished(self, video_id: str, timeout_s: float = 120) -> dict[str, Any]:
        """Wait until a video is completed and return its JSON. Fail if its status or progress moves backwards."""
        seen: list[tuple[int, int, int]] = []

        def ended() -> dict[str, Any] | None:
            video = self.get(video_id)
            if video is None:
                return None
            progress = (
                video["attempt"],
                ["queued", "in_progress", "completed"].index(video["status"]),
                video["progress"],
            )
            assert not seen or progress >= seen[-1], f"{seen[-1]} -> {progress}"
            seen.append(progress)
            return video if video["status"] == "completed" else None

        return dict(self.wait(ended, timeout_s))

    def frames(self, video_id: str) -> np.ndarray:
        """Download and decode the frames of a finished video."""
        response = self.client.get(f"/v1/videos/{video_id}/content")
        assert response.status_code == 200, response.text
        return decode_mp4(response.content)[0]


def prompt(number: int) -> str:
    """Return a face-world prompt that depends on the number."""
    return f"a person {ACTIONS[number % len(ACTIONS)]} in the kitchen"


def difference(first: np.ndarray, second: np.ndarray) -> float:
    """Return the mean absolute difference of two clips, in grey levels."""
    return float(np.abs(first.astype(int) - second.astype(int)).mean())
