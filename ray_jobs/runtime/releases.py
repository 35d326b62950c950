"""Sends a function to a worker that may have another release of magicid, or none.

Ray unpickles a task's function and arguments before any of our code runs, and another release may lack their classes.
`seal` therefore sends them as bytes, inside a closure that compares the releases first.
"""

from __future__ import annotations

import importlib
import io
import pickle
import socket
from collections.abc import Callable
from typing import Any

import ray
from ray import cloudpickle
from ray.actor import ActorHandle

from magicid.operations._node_check import node_name, release_error
from magicid.version import VERSION

_OTHER_RELEASE = "another release of magicid"


class _Pickler(cloudpickle.CloudPickler):  # type: ignore[misc,unused-ignore]  # The base class has no types.
    """Leaves out Ray's references, because Ray never frees an actor or object whose reference is hidden in bytes."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.references: list[object] = []

    def persistent_id(self, value: object) -> int | None:
        if not isinstance(value, ActorHandle | ray.ObjectRef):
            return None
        self.references.append(value)
        return len(self.references) - 1


def seal[T](function: Callable[[], T]) -> Callable[[], T]:
    """Return a function that any Ray worker can unpickle, and that calls `function` if the worker has this release.

    Otherwise, it raises an error that `original_error` turns into a NodeError.
    """
    pickler = _Pickler(file := io.BytesIO())
    pickler.dump(function)
    content = file.getvalue()
    references = pickler.references

    def unseal() -> T:  # A closure is pickled with its code. It must use no function or class of this project.
        def mismatch(found: str) -> ImportError:
            return ImportError(_OTHER_RELEASE, ray.util.get_node_ip_address(), socket.gethostname(), found)

        try:
            found = getattr(importlib.import_module("magicid"), "__version__", "")
        except ImportError:
            found = ""
        if found != VERSION:
            raise mismatch(found)
        unpickler: Any = pickle.Unpickler(io.BytesIO(content))
        unpickler.persistent_load = references.__getitem__
        try:
            loaded: Callable[[], T] = unpickler.load()
        except (ImportError, AttributeError) as error:
            raise mismatch(f"{found} with other code ({error})") from error
        return loaded()

    return unseal


def original_error(error: BaseException) -> BaseException:
    """Return the error that a worker raised, without Ray's wrapper. Another release is reported as a NodeError."""
    if isinstance(error, ray.exceptions.RayTaskError):
        error = error.cause or error
    if isinstance(error, ImportError) and error.args[:1] == (_OTHER_RELEASE,):
        _, address, host, found = error.args
        return release_error(node_name(address, host), found, VERSION)
    return error
