"""Lets the type checker compare an actor's remote calls with its methods' signatures.

The types of `ray.method` allow neither keyword arguments, defaults, nor a method's calls of other methods.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Concatenate, Protocol, cast

if TYPE_CHECKING:
    from ray import ObjectRef


class ActorMethod[**P, T](Protocol):
    """A method that the actor calls directly, and that other processes call with `remote`."""

    def __call__(self, *arguments: P.args, **keywords: P.kwargs) -> T:
        """Run the method in this process."""

    def remote(self, *arguments: P.args, **keywords: P.kwargs) -> ObjectRef[T]:
        """Run the method in the actor, through its handle."""


def actor_method[T, **P](method: Callable[Concatenate[Any, P], T]) -> ActorMethod[P, T]:
    """Declare `remote` for a method, without changing it. The actor's class can then be the type of its handles."""
    return cast("ActorMethod[P, T]", method)
