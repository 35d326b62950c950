"""The error for a misconfigured cluster node, which keeps a failure from being blamed on a person or a request."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager

from magicid.errors import MagicIDError, error_message


class NodeError(MagicIDError):
    """A node differs from the rest of its cluster, or cannot reach something that it needs.

    Args:
        code: "release", "model" or "storage", or the caller's own name for what it checked.
    """

    def __init__(self, problem: str, action: str, code: str = "") -> None:
        super().__init__(problem, action)
        self.code = code


def node_name(address: str = "", host: str = "") -> str:
    """Return a node's name for messages, such as `gpu-1 (10.0.0.7)`. The default host is this machine."""
    host = host or socket.gethostname()
    return f"{host} ({address})" if address else host


@contextmanager
def naming_node(node: str, code: str) -> Iterator[None]:
    """Turn the block's MagicIDError or OSError into a NodeError that names the node and has it as its cause."""
    try:
        yield
    except NodeError:
        raise
    except MagicIDError as error:
        raise NodeError(f"on node {node}: {error.problem}", error.action, code) from error
    except OSError as error:
        raise NodeError(f"on node {node}: {error_message(error)}", "check that node's disks", code) from error
