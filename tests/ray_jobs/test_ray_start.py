"""A slow Ray start is retried, and a permanent failure gives a one-line error."""

from __future__ import annotations

import os
import platform
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
from ray._private import parameter, utils

from ray_jobs.runtime import ray_start
from ray_jobs.runtime.ray_start import TRIES, RayStartError, start_ray

pytestmark = pytest.mark.process_timing

LATE = "The current node timed out during startup. This could happen because the GCS has become overloaded."


class Ray:
    """A fake whose `init` fails on the first `late` calls and leaves a process behind, as the real `ray.init` does."""

    def __init__(self, late: int, error: Exception) -> None:
        self.late = late
        self.error = error
        self.asked: list[str] = []
        self.left: list[subprocess.Popen[bytes]] = []

    def init(self, address: str, **_: Any) -> None:
        self.asked.append(address)
        if len(self.asked) <= self.late:
            self.left.append(subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]))
            raise self.error


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Any:
    def put(late: int, error: Exception) -> Ray:
        made = Ray(late, error)
        monkeypatch.setattr(ray_start.ray, "init", made.init)
        monkeypatch.setattr(ray_start.ray, "is_initialized", lambda: False)
        monkeypatch.setattr(ray_start, "_IMPORTS", "")
        monkeypatch.delenv("RAY_ADDRESS", raising=False)
        return made

    return put


def test_a_slow_start_is_cleaned_up_and_retried(fake: Any, capfd: pytest.CaptureFixture[str]) -> None:
    bystander = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    late = fake(1, Exception(LATE))
    start_ray()
    assert late.asked == ["local", "local"]
    assert not psutil.pid_exists(late.left[0].pid)
    assert bystander.poll() is None
    bystander.kill()
    bystander.wait()
    lines = capfd.readouterr().err.splitlines()
    assert lines == ["starting Ray ...", f"Ray was not up in time, trying again (2 of {TRIES}) ..."]


@pytest.mark.parametrize("address", ["", "127.0.0.1:6379"])
def test_only_rays_notice_about_its_log_level_is_hidden(address, fake, monkeypatch, capfd):
    fake(0, Exception())
    monkeypatch.setenv("RAY_ADDRESS", address)
    monkeypatch.setattr("ray_jobs.runtime.native_output._DRAIN_S", 60)
    output = b"logging.cc:305: Set ray log level from environment variable RAY_BACKEND_LOG_LEVEL to 3\na warning\n"
    monkeypatch.setattr(ray_start.ray, "init", lambda **_: os.write(2, output))
    start_ray()
    os.write(2, b"a later line\n")
    assert capfd.readouterr().err.removeprefix("starting Ray ...\n") == "a warning\na later line\n"


@pytest.mark.parametrize(("chosen", "expected"), [({}, "0"), ({"RAY_worker_niceness": "7"}, "7")])
def test_workers_get_normal_priority_unless_the_user_chose_another(chosen, expected, fake, monkeypatch):
    fake(0, Exception())
    seen = []
    monkeypatch.setattr(os, "environ", dict(chosen))
    monkeypatch.setattr(ray_start.ray, "init", lambda **_: seen.append(dict(os.environ)))
    start_ray()
    assert seen[0]["RAY_worker_niceness"] == expected


@pytest.mark.parametrize("address", ["", "127.0.0.1:6379"])
def test_the_callers_sigterm_handler_stays_in_place(address, fake, monkeypatch):
    fake(0, Exception())
    monkeypatch.setenv("RAY_ADDRESS", address)
    monkeypatch.setattr(ray_start.ray, "init", lambda **_: signal.signal(signal.SIGTERM, signal.SIG_IGN))
    before = signal.getsignal(signal.SIGTERM)
    start_ray()
    assert signal.signal(signal.SIGTERM, before) == before


def test_the_job_agent_gets_a_free_port_only_during_the_start(fake, monkeypatch, capfd):
    fake(0, Exception())
    ports = []
    monkeypatch.setattr(ray_start.ray, "init", lambda **_: ports.append(parameter.RayParams()))
    start_ray(jobs_api=True)
    assert [options.dashboard_agent_listen_port for options in (*ports, parameter.RayParams())] == [0, 52365]
    assert capfd.readouterr().err == "starting Ray ...\n"


@pytest.mark.parametrize("change", ["module removed", "class removed", "argument removed"])
def test_ray_starts_with_a_warning_if_its_internals_have_changed(change, fake, monkeypatch, capfd):
    started = fake(0, Exception())
    if change == "module removed":
        monkeypatch.setitem(sys.modules, parameter.__name__, None)
    elif change == "class removed":
        monkeypatch.delattr(parameter, "RayParams")
    else:
        monkeypatch.setattr(parameter, "RayParams", lambda: None)
    start_ray(jobs_api=True)
    assert started.asked == ["local"]
    assert "does not let magicid choose a port" in capfd.readouterr().err


def test_a_start_that_never_succeeds_is_one_sentence_with_the_next_action(fake: Any) -> None:
    never = fake(TRIES, Exception(LATE))
    with pytest.raises(RayStartError) as failed:
        start_ray()
    assert len(never.asked) == TRIES
    assert f"in {TRIES} tries: The current node timed out during startup —" in str(failed.value)
    assert "run the same command again" in failed.value.action
    assert "\n" not in str(failed.value)


@pytest.mark.parametrize(
    ("variable", "value", "problem", "action"),
    [
        ("RAY_TMPDIR", "long", "the names of its sockets would be too long", "to a folder with a short name"),
        ("RAY_TMPDIR", "no-folder", "Ray cannot write its files", "set RAY_TMPDIR to a folder that you can write"),
        ("HOME", "no-folder", "Ray cannot keep its token in HOME=", "set HOME to a folder that you can write"),
    ],
)
def test_a_permanent_failure_is_reported_without_a_retry(
    variable: str, value: str, problem: str, action: str, tmp_path: Path
) -> None:
    """Ray fails before it starts any process, as with a read-only /tmp or `docker run --user` without a home."""
    (tmp_path / "no-folder").write_text("")
    environment = {
        **os.environ,
        "RAY_TMPDIR": "/tmp",
        variable: str(tmp_path / (value if value != "long" else "x" * 99)),
    }
    for name in ("RAY_ADDRESS", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        environment.pop(name, None)
    environment["RAY_AUTH_MODE"] = "token"
    without_links = "from magicid.utils import _links; _links.PARENT /= 'missing'"
    program = f"from ray_jobs.runtime import ray_start; {without_links}; ray_start.start_ray()"
    ended = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    assert "trying again" not in ended.stderr
    (error,) = [line for line in ended.stderr.splitlines() if "RayStartError: " in line]
    assert problem in error
    assert action in error


def test_an_unreachable_cluster_is_reported_without_a_retry(fake: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    away = fake(TRIES, ConnectionError("Failed to connect to Ray cluster at 127.0.0.1:1"))
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    with pytest.raises(RayStartError, match=r"RAY_ADDRESS=127\.0\.0\.1:1 names"):
        start_ray()
    assert away.asked == ["127.0.0.1:1"]
    monkeypatch.setenv("RAY_ADDRESS", "http://127.0.0.1:8265")  # the job server's address, not a cluster to join
    away.late = 0
    start_ray()
    assert away.asked[1:] == ["local"]
    for process in away.left:
        process.kill()
        process.wait()


def test_a_cluster_with_another_python_is_named(fake: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    fake(0, Exception())
    cluster = {"ray_version": ray_start.ray.__version__, "python_version": "3.10.4"}
    monkeypatch.setattr(ray_start.ray, "init", lambda **_: utils.check_version_info(cluster, "node 10.0.0.5"))
    monkeypatch.setenv("RAY_ADDRESS", "10.0.0.1:6379")
    versions = rf"runs Python 3\.10\.4 .* this process runs Python {platform.python_version()} .*magicid submit"
    with pytest.raises(RayStartError, match=versions):
        start_ray()


def test_a_local_instance_stays_within_a_slurm_allocation(monkeypatch: pytest.MonkeyPatch) -> None:
    given: dict[str, Any] = {}
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "1")
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "1024")
    monkeypatch.setattr(ray_start.ray, "init", given.update)
    ray_start._start_local_instance(jobs_api=False)
    assert (given["num_cpus"], given["_memory"] + given["object_store_memory"]) == (1, 1 << 30)
    monkeypatch.setattr(ray_start.ray, "nodes", lambda: [{"Labels": given["labels"]}])
    assert ray_start.is_own_instance()
