"""Proves that a location is the same storage on two nodes, and not an empty folder or a copy at the same path."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from magicid import storage
from magicid.errors import StorageError
from magicid.operations._node_check.errors import NodeError, naming_node

MARKERS = ".magicid-nodes"
_ORIGIN = "origin"


@dataclass(frozen=True)
class SharedFolder:
    """A location in which one process, the origin, has left a marker with a random name.

    Attributes:
        setting: the option that names the location, such as `--out`.
        markers: the folder inside the location that holds the marker and the nodes' receipts, which are empty files.
    """

    setting: str
    location: str
    markers: str

    @classmethod
    def mark(cls, setting: str, location: str, role: str = "") -> SharedFolder:
        """Write a new marker, which no earlier copy of the location has. Raises StorageError.

        Args:
            role: the name of a role that one process has at a time. The markers of killed predecessors are removed.
        """
        parent = storage.join(location, MARKERS, role)
        if role:
            storage.remove(parent)
        folder = cls(setting, location, storage.join(parent, uuid.uuid4().hex))
        storage.write_bytes(storage.join(folder.markers, _ORIGIN), b"")
        return folder

    def unmark(self) -> None:
        """Remove the marker and the receipts, if the storage allows that."""
        with suppress(StorageError):
            storage.remove(self.markers)

    def check(self, node: str, node_id: str = "", origin_sees: Callable[[str], bool] | None = None) -> None:
        """Raise NodeError unless this node shares the location. After a node's first check, this takes one request.

        Args:
            node_id: an id that no other node has ever had. It is needed with `origin_sees`.
            origin_sees: returns whether a file exists for the origin. With it, the node proves once that its writes
                arrive there, which exposes a read-only mount and a copy that was made after the marker.
        """
        receipt = storage.join(self.markers, node_id)
        with naming_node(node, "storage"):
            if origin_sees and storage.exists(receipt):
                return
            if not storage.exists(storage.join(self.markers, _ORIGIN)):
                raise self._not_shared(node, "it does not see a file that another node wrote there")
            if origin_sees:
                # The name is new, so no NFS client has cached its absence.
                storage.write_bytes(probe := storage.join(self.markers, uuid.uuid4().hex), b"")
                if not origin_sees(probe):
                    raise self._not_shared(node, "it has a copy, so its files would not reach the other nodes")
                storage.write_bytes(receipt, b"")

    def _not_shared(self, node: str, evidence: str) -> NodeError:
        if "://" in self.location.removeprefix("file://"):
            action = "give that node the same storage endpoint and credentials as the others"
        else:
            action = "mount one shared disk at that path on every node, or use a URL such as s3://bucket/folder"
        problem = f"node {node} does not share {self.setting} {storage.public_name(self.location)}: {evidence}"
        return NodeError(problem, action, "storage")
