"""Checks that a cluster node has the expected magicid release, shared storage and model files, in this order."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from magicid.operations._node_check.errors import NodeError
from magicid.operations._node_check.folders import SharedFolder
from magicid.operations._node_check.models import Model
from magicid.recipe import Recipe
from magicid.version import VERSION


@dataclass(frozen=True)
class Requirements:
    """The models, the storage and the release of the process that creates this object. It can be pickled."""

    recipe: Recipe
    models: tuple[Model, ...] = ()
    folders: tuple[SharedFolder, ...] = ()
    release: str = VERSION

    def check(self, node: str, node_id: str = "", origin_sees: Callable[[str], bool] | None = None) -> None:
        """Raise NodeError for this node's first difference. `SharedFolder.check` describes the arguments."""
        if self.release != VERSION:
            raise release_error(node, VERSION, self.release)
        for folder in self.folders:
            folder.check(node, node_id, origin_sees)
        for model in self.models:
            model.check(node, self.recipe)


def release_error(node: str, found: str, expected: str) -> NodeError:
    """Return the error for a node that has the release `found`, which is empty if magicid is not installed there."""
    installed = f"magicid {found} instead of" if found else "no installation of magicid"
    return NodeError(
        f"node {node} has {installed} {expected}",
        "install the same release on every node, and restart Ray on the nodes that you changed",
        "release",
    )
