"""Releases the GPUs that Ray Train still reserves for a trainer whose controller has died, for example with its node.

Ray keeps a placement group until its job ends, and even moves it to a replacement node. The restarted trainer would
then wait for those GPUs forever. Ray Train's own clean-up needs the dashboard, and misses a group whose workers were
still starting.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, remove_placement_group

from magicid.utils._private_names import using_private_names

_log = logging.getLogger(__name__)
_CONTROLLER_CLASS = "TrainController"


def omit_placement_group_cleaner(trainer: Any) -> None:
    """Keep a Ray Train trainer from starting its own clean-up, which is one further process on the head node."""
    with using_private_names("ray", otherwise="each trainer keeps a process on the head node"):
        from ray.train.v2._internal.callbacks.placement_group_callback import PlacementGroupCleanerCallback

        create_callbacks = trainer._create_default_callbacks
        trainer._create_default_callbacks = lambda: [
            callback for callback in create_callbacks() if not isinstance(callback, PlacementGroupCleanerCallback)
        ]


@contextmanager
def removing_orphaned_placement_groups(interval_s: float = 10.0) -> Iterator[None]:
    """Remove dead controllers' placement groups every `interval_s` seconds, until the context ends.

    The check runs in a background thread. If it fails, it logs a warning, and the job continues.
    """
    stopped = threading.Event()

    def check_periodically() -> None:
        level = logging.WARNING
        while not stopped.wait(interval_s) and ray.is_initialized():
            try:
                _remove_orphaned_groups()
            except Exception as error:
                _log.log(level, "cannot check whether a lost trainer still reserves GPUs: %s", error)
                level = logging.DEBUG  # One warning is enough.

    thread = threading.Thread(target=check_periodically, name="orphaned-placement-groups", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(interval_s)


@using_private_names("ray", otherwise="a lost trainer's GPUs may stay reserved until the job is restarted")
def _remove_orphaned_groups() -> None:
    """Remove the placement groups that were created by this job's dead Ray Train controllers."""
    from ray._private.state import state as cluster_state

    job_id = ray.get_runtime_context().get_job_id()
    for group in _existing_groups(cluster_state):
        creator_id = ray.ActorID(group.creator_actor_id)
        if group.creator_job_id.hex() != job_id or creator_id.is_nil() or not group.creator_actor_dead:
            continue
        # A program that calls `magicid.api` may have placement groups of its own in this job.
        if cluster_state.actor_table(creator_id.hex()).get("ActorClassName") == _CONTROLLER_CLASS:
            remove_placement_group(PlacementGroup(ray.PlacementGroupID(group.placement_group_id)))
            _log.warning("a Ray Train controller was lost, so its reserved resources were released")


def _existing_groups(cluster_state: Any) -> list[Any]:
    """Read Ray's internal records, because its public `placement_group_table` omits each group's creator."""
    from ray.core.generated import gcs_pb2

    record_type = gcs_pb2.PlacementGroupTableData  # type: ignore[attr-defined]  # protobuf creates it at import.
    records = cluster_state._connect_and_get_accessor().get_placement_group_table()
    return [group for group in map(record_type.FromString, records) if group.state != record_type.REMOVED]
