"""Distinguishes a bad input file, such as a photo that no node can read, from one that only this node lacks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from magicid import storage
from magicid.errors import MagicIDError
from magicid.operations._node_check.errors import NodeError
from magicid.people.lists.photo_files import file_size, reusing_archives
from magicid.storage import errors as storage_errors

_ACTION = "put these files on storage that all nodes share, and give every node the same endpoint and credentials"


def readable_sizes(locations: Sequence[str]) -> dict[str, int]:
    """Return the size in bytes of each file that this node can reach. After an outage, no further file is tried."""
    sizes = {}
    with reusing_archives():
        for location in locations:
            try:
                sizes[location] = file_size(location)
            except MagicIDError as error:
                if storage_errors.transient(error):
                    break
    return sizes


def check_files(node: str, locations: Sequence[str], drivers_sizes: Callable[[Sequence[str]], dict[str, int]]) -> None:
    """Raise NodeError if a file of the driver's node is unreachable here, or is a local file of another size.

    Args:
        drivers_sizes: calls `readable_sizes` on the driver's node.
    """
    own = readable_sizes(locations)
    doubtful = [location for location in locations if location not in own or "://" not in location]
    for location, size in drivers_sizes(doubtful).items() if doubtful else ():
        try:  # The second look excludes a file that has just changed, and an outage that has just ended.
            if own.get(location) == size or file_size(location) == size:
                continue
            difference = f"{storage.public_name(location)} has another size"
        except MagicIDError as error:
            difference = error.problem
        raise NodeError(f"node {node} lacks a file that the driver's node has: {difference}", _ACTION, "storage")
