"""Ray's reason for a worker that cannot start reaches the terminal, once."""

import asyncio
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
from ray.job_submission import JobStatus

from magicid.utils._paging import PAGING_WARNING
from magicid.utils.slowdowns import SLOWDOWN
from ray_jobs.runtime.start_failures import StartFailures
from ray_jobs.submitting import job_server

DRIVER = """
import builtins, sys, threading, ray
from magicid import recipe
from ray_jobs.runtime import cluster

reported = threading.Event()
cluster.print = lambda *arguments, **options: (builtins.print(*arguments, **options), reported.set())
cluster.connect(recipe.load("demo"))
actor = ray.remote(type("Idle", (), {})).options(runtime_env={"py_executable": "/missing/python"}).remote()
sys.exit(not reported.wait(120))
"""


def timeout_line(pid):
    """Return the line that Ray 2.61 logs a minute after it has started a worker in vain."""
    return (
        f"[2027-01-01 12:00:{pid % 60:02},123 E 77 77] (raylet) worker_pool.cc:590: Some workers of the worker "
        f"process({pid}) have not registered within the timeout. The process is dead, probably it crashed during start."
    )


def messages_after(*batches):
    messages = []
    failures = StartFailures(messages.append)
    for batch in batches:
        failures.read({"ip": "10.0.0.5", "pid": "raylet", "actor_name": None} | batch)
    return messages


def test_a_workers_swapping_is_reported_once_for_each_node():
    logged = {"pid": "4711", "lines": [f"WARNING {SLOWDOWN}{PAGING_WARNING}"]}
    messages = messages_after(logged, logged, logged | {"ip": "10.0.0.6"})
    assert messages == [f"warning on node {node}, {PAGING_WARNING}" for node in ("10.0.0.5", "10.0.0.6")]


def test_the_same_slowdown_of_several_workers_is_reported_once_whatever_its_figures():
    reasons = ["its output differs by 5.10%", "its output differs by 4.90%", "compiling failed"]
    messages = messages_after(*({"pid": "4711", "lines": ["loaded", f"{SLOWDOWN}{reason}"]} for reason in reasons))
    assert messages == [f"warning on node 10.0.0.5, {reason}" for reason in reasons[::2]]


def test_a_repeated_failure_is_reported_once_and_a_new_one_again():
    first, second = messages_after(
        {"lines": ["\x1b[31mImportError: libGL.so.1\x1b[0m"]},
        {"lines": [timeout_line(101)]},
        {"lines": ["ImportError: libGL.so.1", timeout_line(202)]},
        {"lines": ["Illegal instruction", timeout_line(303)]},
    )
    assert "on node 10.0.0.5" in first
    assert "\n  ImportError: libGL.so.1\n" in first
    assert "Illegal instruction" in second
    assert "libGL" not in second


def test_each_node_has_its_own_reason():
    (message,) = messages_after({"ip": "10.0.0.6", "lines": ["a warning"]}, {"lines": ["no bash", timeout_line(1)]})
    assert "no bash" in message
    assert "a warning" not in message


def test_a_trainer_that_fails_to_initialize_is_reported_with_its_exceptions():
    lines = [
        "Error in control loop iteration: One of the worker actors failed to initialize due to error:",
        "ImportError: libcudnn.so.9: cannot open shared object file",
        *['  File "worker.py", line 1, in <module>'] * 100,
    ]
    batch = {"pid": 123, "actor_name": "TrainController", "lines": lines}
    (message,) = messages_after(batch, batch)
    assert message.splitlines()[1:-1] == [f"  {lines[1]}"]


def test_a_pending_job_shows_the_reason_in_the_heads_log(monkeypatch):
    statuses = iter([JobStatus.PENDING, JobStatus.PENDING, JobStatus.FAILED])

    async def no_log(_):
        return
        yield

    client = SimpleNamespace(
        tail_job_logs=no_log,
        get_job_info=lambda _: SimpleNamespace(status=next(statuses)),
        get_job_logs=lambda _: "",
        get_address=lambda: "http://head:8265",
    )
    head = SimpleNamespace(node_id="a", node_ip="10.0.0.1")
    monkeypatch.setattr("ray.util.state.list_nodes", lambda *_, **__: [head])
    earlier = f"{timeout_line(1)}\n"
    logs = iter([earlier, f"{earlier}bash: no python\n{timeout_line(2)}"])
    client._do_request = lambda *_, **__: SimpleNamespace(text=next(logs))
    monkeypatch.setattr(job_server, "_FIRST_PAUSE_S", 0)
    written = []
    asyncio.run(job_server.follow(client, "job", written.append))
    (message,) = written
    assert "on node 10.0.0.1" in message
    assert "bash: no python" in message


def test_other_output_is_not_shown():
    assert messages_after({"lines": ["a warning"]}, {"pid": 123, "lines": [timeout_line(1)]}) == []


@pytest.mark.slow
@pytest.mark.process_timing
@pytest.mark.xdist_group("ray")
def test_the_reason_arrives_from_a_real_node():
    environment = os.environ | {"RAY_ADDRESS": "local", "RAY_worker_register_timeout_seconds": "3"}
    result = subprocess.run([sys.executable, "-c", DRIVER], env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "Ray cannot start a worker" in result.stdout
    assert "Set ray log level" not in result.stdout
    assert "/missing/python: No such file or directory" in result.stdout
