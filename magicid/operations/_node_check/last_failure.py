"""Records that a run's latest job stopped because a cluster node failed its start-up check.

The endpoint submits training jobs for the people who enrol, and marks a person as failed after several unsuccessful
jobs. A misconfigured node is not that person's fault, so the endpoint does not count a job that left this record.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from magicid import storage
from magicid.errors import StorageError
from magicid.operations._node_check.errors import NodeError
from magicid.runs.directory import Run

_FILE = "driver/stopped-by-node"  # It is empty, because the error may name a person's photo.


@contextmanager
def recording(run: Run) -> Iterator[None]:
    """Record whether the block, which is a job of this run, ends with a NodeError."""
    if was_caused_by_node(run):
        storage.remove(run.path(_FILE))
    try:
        yield
    except NodeError:
        with suppress(StorageError):
            storage.write_bytes(run.path(_FILE), b"")
        raise


def was_caused_by_node(run: Run) -> bool:
    """Return whether a failed node check stopped the run's latest recorded job. Raises StorageError."""
    return run.has(_FILE)
