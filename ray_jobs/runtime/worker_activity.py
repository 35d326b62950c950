"""Finds out what a stage's workers are waiting for, and when they finish items.

Ray Data shows the driver only finished blocks, so a pool's actors send events to a small actor on the driver's node.
Trainers need none, because the driver already polls their queue. No worker waits for an event's delivery, and a lost
event affects only the display.
"""

from __future__ import annotations

import logging
import math
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Literal, NamedTuple

import ray

from ray_jobs.runtime.actors import actor_method
from ray_jobs.runtime.placement import on_this_node

Kind = Literal["loading", "ready", "item", "unstamped"]

NO_GPU = "waiting for a GPU"
NO_FREE_WORKER = "waiting for a worker"
STARTING = "starting a worker"
LOADING = "loading the model"
NO_TIMESTAMP = "waiting for the time-stamp authority"

POLL_S = 1.0
# Ray does not say who took a free GPU. If no worker of the stage reports within this time, other work has taken it.
_START_S = 60.0
_log = logging.getLogger(__name__)


class Event(NamedTuple):
    """A report from one of a pool's actors."""

    kind: Kind
    worker: str
    node: str
    has_gpu: bool
    warning: str = ""


class WorkerEvents:
    """An actor that keeps each stage's events until the driver takes them."""

    def __init__(self) -> None:
        self._events: defaultdict[str, list[tuple[Event, float]]] = defaultdict(list)

    @actor_method
    def add(self, stage_id: str, event: Event) -> None:
        """Store an event."""
        self._events[stage_id].append((event, time.monotonic()))

    @actor_method
    def take(self, stage_id: str) -> list[tuple[Event, float]]:
        """Remove and return a stage's events, each with its age in seconds."""
        return [(event, time.monotonic() - at) for event, at in self._events.pop(stage_id, [])]


class EventChannel:
    """Holds a job's `WorkerEvents` actor, which starts with the first pool."""

    def __init__(self) -> None:
        self._actor: Any = None
        self._lock = threading.Lock()

    def actor(self) -> WorkerEvents:
        """Return the actor's handle."""
        with self._lock:
            if self._actor is None:
                events: Any = ray.remote(WorkerEvents)
                self._actor = events.options(num_cpus=0, max_restarts=-1, scheduling_strategy=on_this_node()).remote()
            return self._actor

    def close(self) -> None:
        """End the actor."""
        if self._actor is not None and ray.is_initialized():
            ray.kill(self._actor)


class Activity:
    """The driver's view of one stage's workers.

    Args:
        gpus: the GPUs that the stage needs before it can start.
        on_wait: receives what the stage is waiting for, or "" if it is working.
        on_item: receives a worker's id, and how many seconds ago that worker finished an item.
        on_pool: called before a new pool starts.
    """

    def __init__(
        self,
        channel: EventChannel,
        gpus: float,
        on_wait: Callable[[str], None],
        on_item: Callable[[str, float], None] = lambda worker, age_s: None,
        on_pool: Callable[[], None] = lambda: None,
    ) -> None:
        self.gpus = gpus
        self.started_trainers = 0
        self.busy_trainers = 0
        self._channel = channel
        self._on_wait = on_wait
        self._on_item = on_item
        self._on_pool = on_pool
        self._stage_id = uuid.uuid4().hex
        self._events: WorkerEvents | None = None
        self._request: Any = None  # the unanswered call of `take`
        self._latest: dict[str, Event] = {}  # by worker
        self._gpu_free_at = -math.inf
        self._awaits_timestamp = False  # whether a worker has reported that since the last finished item
        self._polling = threading.Lock()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the pools and trainers that this thread starts within the block."""
        has_ended = threading.Event()

        def follow() -> None:
            while not has_ended.wait(POLL_S):
                self.poll()

        self.poll()
        thread = threading.Thread(target=follow, name="worker-activity", daemon=True)
        thread.start()
        token = _watched.set(self)
        try:
            yield
        finally:
            _watched.reset(token)
            has_ended.set()
            thread.join(2 * POLL_S)

    def begin_pool(self) -> tuple[WorkerEvents, str]:
        """Forget the previous pool's workers, and return the actor and the id under which the next ones report."""
        self.poll()  # The previous pool's last events must not count for the next.
        self._events = self._channel.actor()
        self._latest = {}
        self._on_pool()
        self._gpu_free_at = time.monotonic() if self._is_gpu_free() else -math.inf
        return self._events, self._stage_id

    def poll(self) -> None:
        """Pass the workers' news to the callbacks."""
        if not ray.is_initialized():  # Any call of Ray would start it.
            return
        with self._polling, suppress(ray.exceptions.RayError):
            for event, age_s in self._take_events():
                if event.kind == "item":
                    self._on_item(event.worker, age_s)
                    self._awaits_timestamp = False
                elif event.kind == "unstamped" and not self._awaits_timestamp:
                    _log.warning("%s", event.warning)  # The driver does not receive the workers' own logs.
                    self._awaits_timestamp = True
                if event.has_gpu or not self.gpus:  # Scorers on CPUs are ready long before a GPU arrives.
                    self._latest[event.worker] = event
            self._on_wait(self._reason_to_wait())

    def _take_events(self) -> list[tuple[Event, float]]:
        if self._events is None:
            return []
        request = self._request or self._events.take.remote(self._stage_id)
        answered, _ = ray.wait([request], timeout=POLL_S)
        self._request = None if answered else request
        return list(ray.get(request)) if answered else []

    def _reason_to_wait(self) -> str:
        lost_nodes = {node["NodeID"] for node in ray.nodes() if not node["Alive"]} if self._latest else set()
        kinds = {event.kind for event in self._latest.values() if event.node not in lost_nodes}
        if kinds - {"loading"}:
            return NO_TIMESTAMP if self._awaits_timestamp else ""
        if kinds or self.started_trainers > self.busy_trainers:
            return LOADING
        if self._is_gpu_free():
            self._gpu_free_at = time.monotonic()
        if time.monotonic() - self._gpu_free_at > _START_S:
            return NO_GPU
        return NO_FREE_WORKER if self.busy_trainers else STARTING

    def _is_gpu_free(self) -> bool:
        return not self.gpus or ray.available_resources().get("GPU", 0.0) >= self.gpus


_watched: ContextVar[Activity | None] = ContextVar("watched", default=None)  # in the driver; each wave has a thread
_destination: tuple[WorkerEvents, str, Event] | None = None  # in a pool's actor


def count_trainers(started: int, busy: int) -> None:
    """Record, in the driver, how many of the current stage's trainers have started and how many are training."""
    if activity := _watched.get():
        activity.started_trainers = started
        activity.busy_trainers = busy


def expect_gpus(gpus: float) -> None:
    """Record, in the driver, that the current stage's next pool needs this many GPUs for each actor."""
    if activity := _watched.get():
        activity.gpus = gpus


def reporting[T](load: Callable[[], T]) -> Callable[[], T]:
    """Wrap the function with which a pool's actor loads its models, so that the actor reports to the current stage.

    Call it in the driver. Outside `Activity.watching`, it returns `load` itself.
    """
    activity = _watched.get()
    return partial(_load_and_report, load, *activity.begin_pool()) if activity and ray.is_initialized() else load


def _load_and_report[T](load: Callable[[], T], events: WorkerEvents, stage_id: str) -> T:
    global _destination
    context = ray.get_runtime_context()
    event = Event("loading", str(context.get_actor_id()), context.get_node_id(), bool(ray.get_gpu_ids()))
    _destination = events, stage_id, event
    _send("loading")
    loaded = load()
    _send("ready")
    return loaded


def item_finished() -> None:
    """Report, from a pool's actor, that it has finished one of the stage's items, successfully or not."""
    _send("item")


def waiting_for_timestamp(warning: str) -> None:
    """Report, from a pool's actor, that a finished video waits for the time-stamp authority."""
    _send("unstamped", warning)


def _send(kind: Kind, warning: str = "") -> None:
    if _destination:
        events, stage_id, event = _destination
        events.add.remote(stage_id, event._replace(kind=kind, warning=warning))
