"""The check with which a process proves that its node may work: it has the right release, models and storage.

One process, such as a job's driver, describes what it has as `Requirements`. Every other process calls their `check`
before it writes anything about a person.
"""

from magicid.operations._node_check.errors import NodeError, naming_node, node_name
from magicid.operations._node_check.folders import SharedFolder
from magicid.operations._node_check.models import Model, describe_models
from magicid.operations._node_check.requirements import Requirements, release_error

__all__ = [
    "Model",
    "NodeError",
    "Requirements",
    "SharedFolder",
    "describe_models",
    "naming_node",
    "node_name",
    "release_error",
]
