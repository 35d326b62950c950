"""Runs a job's driver and workers as groups of threads in place of Ray, and freezes one at a chosen storage operation.

As Ray does with a frozen node, a frozen worker's work starts again in a new process. A frozen driver stops with all of
its threads, including its heartbeat, while its workers continue. The leases' clock can be advanced instead of waiting.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

import fsspec
import pyarrow as pa
import ray
import ray.train.collective
import ray.train.torch
import torch

from magicid.runs import lease, ledger, lock
from magicid.storage import _file_access
from magicid.utils._claims import current_claim
from ray_jobs.runtime import claim_register, claims, node_check, ray_data, tasks
from ray_jobs.runtime.gpu_process import GpuProcess
from ray_jobs.runtime.pool_actor import checked_actor
from ray_jobs.scheduling import wave_loop
from ray_jobs.training import trainers, worker_loop
from tests.ray_jobs.training.local_actor import LocalActor

DRIVER = "driver"
TIMEOUT_S = 60
WRITES = ("write_bytes", "create_bytes", "upload")
REMOVALS = ("remove", "remove_unconfirmed")
IN_FLIGHT = ("creating", "replacing", "removing")  # The claim has been confirmed, but the storage is still unchanged.
_VARYING = re.compile(r"[0-9a-f]{8,}|(?<=^clips/)..")


class Killed(BaseException):
    """Ends a thread of a process that has exited."""


@dataclass(frozen=True, order=True)
class Point:
    """A kind of process, and one of its storage operations on a path whose hashes are masked.

    Attributes:
        operation: The name of a storage function that is about to start, or one of `IN_FLIGHT`.
    """

    writer: str
    operation: str
    path: str

    def __str__(self) -> str:
        return f"{self.writer} {self.operation} {self.path}"


@dataclass(eq=False)
class Process:
    """A thread, and the threads that it starts."""

    kind: str
    is_frozen: bool = False
    is_dead: bool = False
    threads: list[threading.Thread] = field(default_factory=list)
    outcome: list[object] = field(default_factory=list)
    rewrite_lock: threading.RLock = field(default_factory=threading.RLock)
    held_locks: dict = field(default_factory=dict)

    def has_ended(self) -> bool:
        return bool(self.outcome)


_TEST = Process("test")


def _current() -> Process:
    return getattr(threading.current_thread(), "process", _TEST)


class _OwnLocks:
    """Gives each process its own value of the rewrite lock's two global variables."""

    def __enter__(self):
        _current().rewrite_lock.acquire()

    def __exit__(self, *_):
        _current().rewrite_lock.release()

    def __getitem__(self, run):
        return _current().held_locks[run]

    def __setitem__(self, run, held):
        _current().held_locks[run] = held

    def __delitem__(self, run):
        del _current().held_locks[run]

    def __contains__(self, run):
        return run in _current().held_locks


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "the processes are stuck"
        time.sleep(0.01)


class Cluster:
    """The processes of the jobs on one run.

    Attributes:
        point: Where the first process to get there freezes.
        seen: The points that processes have passed under a claim.
        unclaimed: The writes and removals that were made without a claim.
        late_changes: The paths whose change a frozen process has confirmed after waking up.
        failed_blocks: The number of blocks whose error has ended a pass.
        replaces_frozen: Whether a frozen worker's work starts again in a new process.
        fails_stage: Whether its stage ends with an error instead, so that no other worker takes its item there.
        before_pass: Is called with a pass's first stage.
    """

    def __init__(self, monkeypatch, run: str) -> None:
        self.point: Point | None = None
        self.seen: Counter[Point] = Counter()
        self.unclaimed: set[Point] = set()
        self.frozen: Process | None = None
        self.late_changes: list[str] = []
        self.failed_blocks = 0
        self.replaces_frozen = True
        self.fails_stage = False
        self.before_pass: Callable[[type], None] = lambda _: None
        self._root = fsspec.core.url_to_fs(run)[1] + "/"
        self._processes: list[Process] = []
        self._pool_futures: list[Future] = []
        self._in_flight: list[tuple[Process, str, str]] = []
        self._awake = threading.Event()
        self._closed = threading.Event()
        self._freezing = threading.Lock()
        self._dies_after_waking = False
        self._skipped_s = 0.0
        self._replace_ray(monkeypatch)
        self._intercept_storage(monkeypatch)

    def start(self, kind: str, function: Callable[[], object]) -> Process:
        """Call the function in a new process, whose `outcome` then holds its result or its error."""
        process = Process(kind)

        def call():
            try:
                process.outcome.append(function())
            except BaseException as error:
                process.outcome.append(error)

        thread = threading.Thread(target=call, daemon=True)
        thread.process = process
        self._processes.append(process)
        thread.start()
        return process

    def unstoppable_changes(self) -> tuple[str, ...]:
        """Return the paths that the frozen process is replacing or removing, after it has confirmed its claim."""
        changes = list(self._in_flight)
        return tuple(path for process, operation, path in changes if process.is_frozen and operation != "creating")

    def is_called_by_frozen(self) -> bool:
        return _current().is_frozen

    def pause(self, process: Process) -> None:
        """Stop a further process at its next storage operation, until the cluster is closed."""
        process.is_frozen = True

    def skip(self, seconds: float) -> None:
        """Advance the clock of the leases."""
        self._skipped_s += seconds

    def wake(self, *, dies: bool = False) -> None:
        """Let the frozen process continue, and wait for its end. If it `dies`, it only completes its operation."""
        if self.frozen and not self._awake.is_set():
            self._dies_after_waking = dies
            self._awake.set()
            wait_until(self.frozen.has_ended)

    def close(self) -> None:
        """End every process at its next storage operation, and wait for the processes and their thread pools."""
        for process in self._processes:
            process.is_dead = True
        self._awake.set()
        self._closed.set()
        # A wave can outlast its driver's main thread, and must end before Ray's real functions are restored.
        wait_until(lambda: all(map(Process.has_ended, self._processes)) and all(map(Future.done, self._pool_futures)))

    def _run_to_end(self, kind: str, function: Callable[[], object]) -> object:
        """Return the result of a worker, and start it again if it freezes or exits."""
        while True:
            process = self.start(kind, function)
            while not (process.has_ended() or (process.is_frozen and self.replaces_frozen)):
                process.threads[0].join(0.005)
            if process.is_frozen and self.fails_stage:
                raise RuntimeError("the head is slow")
            if process.has_ended() and not isinstance(outcome := process.outcome[0], Killed):
                if isinstance(outcome, BaseException):
                    raise outcome
                return outcome
            self._obey_own_process()

    def _obey_own_process(self) -> None:
        process = _current()
        if process.is_frozen:
            (self._awake if process is self.frozen else self._closed).wait()
        if process.is_dead:
            raise Killed

    def _pass(self, operation: str, path: str) -> None:
        process = _current()
        if process is _TEST or operation == "call_write" or not path.startswith(self._root):
            return
        point = Point(process.kind, operation, _VARYING.sub("*", path.removeprefix(self._root)))
        if current_claim():
            with self._freezing:
                self.seen[point] += 1
                if point == self.point and not self.frozen:
                    process.is_frozen = True
                    self.frozen = process
        elif operation in (*WRITES, *REMOVALS):
            self.unclaimed.add(point)
        self._obey_own_process()

    def _intercept_storage(self, monkeypatch) -> None:
        open_fs = fsspec.core.url_to_fs
        intercepted = set()

        def in_flight(operation, path, call):
            change = (_current(), operation, path.removeprefix(self._root))
            self._in_flight.append(change)
            # A change that starts during the freeze is not late, because its thread had already confirmed its claim.
            if _current() is self.frozen and self._awake.is_set():
                self.late_changes.append(path)
            try:
                self._pass(operation, path)
                return call()
            finally:
                self._in_flight.remove(change)
                if _current().is_frozen and self._dies_after_waking:
                    _current().is_dead = True

        def intercept(fs):
            def pipe_file(path, *arguments, _pipe_file=fs.pipe_file, **keywords):
                operation = "creating" if keywords.get("mode") == "create" else "replacing"
                return in_flight(operation, path, partial(_pipe_file, path, *arguments, **keywords))

            def remove(original, path, **keywords):
                return in_flight("removing", path, partial(original, path, **keywords))

            monkeypatch.setitem(vars(fs), "pipe_file", pipe_file)
            monkeypatch.setitem(vars(fs), "rm", partial(remove, fs.rm))
            monkeypatch.setitem(vars(fs), "rm_file", partial(remove, fs.rm_file))

        def url_to_fs(url, **options):
            fs, path = open_fs(url, **options)
            with self._freezing:
                if id(fs) not in intercepted:
                    intercepted.add(id(fs))
                    intercept(fs)
            self._pass(sys._getframe(2).f_code.co_name, path)  # The caller of `open_fs` is the storage's function.
            return fs, path

        renaming = {
            "link": lambda source, path: in_flight("creating", path, partial(os.link, source, path)),
            "replace": lambda source, path: in_flight("replacing", path, partial(os.replace, source, path)),
        }
        monkeypatch.setattr(fsspec.core, "url_to_fs", url_to_fs)
        monkeypatch.setattr(_file_access, "os", SimpleNamespace(**vars(os) | renaming))

    def _replace_ray(self, monkeypatch) -> None:
        start_thread = threading.Thread.start
        submit = ThreadPoolExecutor.submit

        def start_in_process(thread):
            vars(thread).setdefault("process", _current())
            if thread.process is not _TEST:
                thread.process.threads.append(thread)
            start_thread(thread)

        def submit_and_record(pool, /, *arguments, **keywords):
            future = submit(pool, *arguments, **keywords)
            self._pool_futures.append(future)
            return future

        def sleep(seconds):
            time.sleep(0.001)
            if self.frozen and (self.frozen.is_dead or not self._awake.is_set()):  # Only its leases must expire.
                self.skip(seconds)

        clock = SimpleNamespace(
            time=lambda: time.time() + self._skipped_s,
            monotonic=lambda: time.monotonic() + self._skipped_s,
            sleep=sleep,
        )

        def start_task(_, check, function, /, *arguments, **keywords):
            return self._run_to_end("task", partial(function, *arguments, **keywords))

        def execute(rows, pools, workload, claim, sizes):
            self.before_pass(pools[0].arguments.get("of", [pools[0].stage])[0])
            classes = [checked_actor(pool.stage, pool.arguments, pool.check, workload, claim) for pool in pools]
            for row in rows:
                table = pa.Table.from_pylist([row])
                for actor in classes:
                    table = self._run_to_end(actor.__name__, lambda actor=actor, block=table: actor()(block))
                self.failed_blocks += bool(table["error"][0].as_py())
                yield from table.to_pylist()

        def fit(recipe, run, turns, name, *_):
            config = {"recipe": recipe, "run": run, "turns": turns, "name": name}
            config |= {"distributed": False, "token_group": False}
            self._run_to_end("trainer", partial(worker_loop.take_turns, config))

        @contextmanager
        def running_register():
            register = claim_register.ClaimRegister()
            try:
                yield LocalActor(register)
            finally:
                register.__init__()

        def remote(actor_class):
            start = SimpleNamespace(remote=lambda *arguments: LocalActor(actor_class(*arguments)))
            return SimpleNamespace(options=lambda **_: start)

        def exit_process(*_):
            _current().is_dead = True
            raise Killed

        def report_unless_killed(failure, report=threading.excepthook):
            if failure.exc_type is not Killed:
                report(failure)

        ray_of_trainers = SimpleNamespace(
            get=lambda value: value,
            remote=remote,
            is_initialized=lambda: True,
            cluster_resources=lambda: {"CPU": 2.0},
            exceptions=ray.exceptions,
        )
        node = {"Alive": True, "NodeID": "0", "Resources": {"CPU": 2.0}}
        node["Labels"] = {"magicid-started-by": str(os.getpid())}
        for owner, name, stand_in in (
            (threading, "excepthook", report_unless_killed),
            (threading.Thread, "start", start_in_process),
            (ThreadPoolExecutor, "submit", submit_and_record),
            *((module, "time", clock) for module in (lease, lock, claims, claim_register)),
            (lock, "_threads", _OwnLocks()),
            (lock, "_held", _OwnLocks()),
            (ledger, "_EVERY_S", 0.02),
            (wave_loop, "POLL_S", 0.02),
            (ray_data, "PAUSE_S", 0),
            (trainers, "PROGRESS_INTERVAL_S", 0.005),
            (worker_loop, "PROGRESS_INTERVAL_S", 0),
            (worker_loop, "IDLE_POLL_S", 0.002),
            (tasks, "start_task", start_task),
            (ray_data, "_execute", execute),
            (trainers, "fit", fit),
            (trainers, "ray", ray_of_trainers),
            (trainers, "on_this_node", lambda: None),
            (trainers, "can_stay", lambda *_: False),
            (claim_register, "running_register", running_register),
            (node_check.NodeCheck, "before", lambda _, function: function),
            (GpuProcess, "exit", exit_process),
            (torch.distributed, "destroy_process_group", lambda: None),
            (ray.train, "get_context", lambda: SimpleNamespace(get_world_rank=lambda: 0)),
            (ray, "init", lambda *_, **__: sys.exit("these tests must not start Ray")),
            (ray, "get", lambda value, **_: value),
            (ray, "nodes", lambda: [node]),
            (ray, "cluster_resources", lambda: {"CPU": 2.0}),
            (ray, "available_resources", lambda: {"CPU": 2.0}),
            (ray.util, "get_node_ip_address", lambda: "127.0.0.1"),
            (ray.util, "list_named_actors", lambda **_: []),
        ):
            monkeypatch.setattr(owner, name, stand_in)
