"""Makes each worker check its node against the driver's before it works.

A node must have the same release of magicid and the same model files as the driver's node. It must also share the job's
folders, which it shows by finding the marker files that the driver has written there.

The check travels with every task, actor and trainer, so it also covers nodes that join later.
`magicid.operations._node_check` has the rules.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import ray

from magicid import storage
from magicid.errors import MagicIDError, StorageError
from magicid.operations._node_check import NodeError, Requirements
from magicid.operations._node_check.files import check_files, readable_sizes
from magicid.runs.directory import Run
from magicid.storage import errors as storage_errors
from ray_jobs.runtime.network import this_node
from ray_jobs.runtime.placement import on_this_node
from ray_jobs.runtime.ray_start import is_own_instance
from ray_jobs.runtime.releases import original_error, seal

_READER_THREADS = 8


@dataclass(frozen=True)
class NodeCheck:
    """The check of one kind of worker. Without requirements, only the release is compared.

    Attributes:
        reader: the name of the `DriverNodeReader` actor. It is empty if the job has only one machine.
    """

    requirements: Requirements | None = None
    reader: str = ""

    def for_models(self, keys: Collection[str]) -> NodeCheck:
        """Return the check of a worker that loads only the models of these recipe keys or sections."""
        if not self.requirements:
            return self
        models = tuple(model for model in self.requirements.models if {model.key, model.key.split(".")[0]} & {*keys})
        return replace(self, requirements=replace(self.requirements, models=models))

    def before[T](self, function: Callable[[], T]) -> Callable[[], T]:
        """Return a function for any worker, which checks its node and then calls `function`."""
        return seal(partial(self._run_then, function))

    def _run_then[T](self, function: Callable[[], T]) -> T:
        self.run()
        return function()

    def run(self) -> None:
        """Check this node. Raises NodeError, or StorageError for an outage that may not be this node's fault."""
        if not (requirements := self.requirements):
            return
        check = partial(requirements.check, this_node())
        if self.reader:
            check = partial(check, ray.get_runtime_context().get_node_id(), self._driver_sees)
        try:
            check()
        except NodeError as error:
            if not storage_errors.transient(error):
                raise
            if error.code != "storage" or not self.reader:
                raise StorageError(error.problem, error.action) from error
            for folder in requirements.folders:  # This raises StorageError if the driver's node has the outage too.
                self._driver_sees(folder.markers)
            check()

    def require_files(self, locations: Sequence[str]) -> None:
        """Raise NodeError if this node lacks one of these input files, although the driver's node has it."""
        if self.reader:
            check_files(this_node(), locations, lambda files: self._ask_driver(readable_sizes, files))

    def _driver_sees(self, location: str) -> bool:
        return self._ask_driver(storage.exists, location)

    def _ask_driver[**P, T](self, function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
        reader: Any = ray.get_actor(self.reader)
        try:
            result: T = ray.get(reader.call.remote(partial(function, *arguments, **keywords)))
        except ray.exceptions.RayTaskError as error:
            raise original_error(error) from None
        return result


RELEASE_ONLY = NodeCheck()


class DriverNodeReader:
    """An actor that looks at the storage from the driver's node. Tasks would start a process there for each worker."""

    def call[T](self, function: Callable[[], T]) -> T:
        """Return the function's result."""
        with mentioning_node():
            return function()


@contextmanager
def checking_nodes(requirements: Requirements) -> Iterator[NodeCheck]:
    """Yield the check of these requirements. Its markers and its actor are removed afterwards."""
    with ExitStack() as stack:
        for folder in requirements.folders:
            stack.callback(folder.unmark)
        name = "" if is_own_instance() else f"magicid-reader-{uuid.uuid4().hex}"
        if name:
            reader: Any = ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)(DriverNodeReader)
            actor = reader.options(
                name=name, scheduling_strategy=on_this_node(), max_concurrency=_READER_THREADS
            ).remote()
            stack.callback(ray.kill, actor)
        yield NodeCheck(requirements, name)


class CheckedRun(Run):
    """A run directory together with the check that a worker must pass before it writes there."""

    def __init__(self, location: str, node_check: NodeCheck) -> None:
        super().__init__(location)
        self.node_check = node_check


def check_for(run: Run, model_keys: Iterable[str] = ()) -> NodeCheck:
    """Return the check of a worker of this run that loads the models of these recipe keys or sections."""
    return run.node_check.for_models(set(model_keys)) if isinstance(run, CheckedRun) else RELEASE_ONLY


@contextmanager
def mentioning_node(kind: type[MagicIDError] = MagicIDError) -> Iterator[None]:
    """Add this node's name to the block's error of this kind. The error keeps its class, and thus its handling."""
    try:
        yield
    except kind as error:
        if f"node {(node := this_node())}" not in error.problem:
            error.problem += f", on node {node}"
        raise
