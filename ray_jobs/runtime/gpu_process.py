"""A worker's side of `supervisor.py`: it reports its work, and exits once its GPU is broken."""

from __future__ import annotations

import logging
import os
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import ray

from magicid._faults import BrokenProcess, Fault, fault_of
from magicid.runs.attempts import _ON_TRIAL
from ray_jobs.runtime import gpu_support
from ray_jobs.runtime.gpu_health import Admission, GpuId
from ray_jobs.runtime.network import this_node
from ray_jobs.runtime.supervisor import Work, find_supervisor
from ray_jobs.runtime.tasks import result_of

_log = logging.getLogger(__name__)


class GpuProcess:
    """This process. Without a GPU from Ray, it reports nothing."""

    def __init__(self) -> None:
        self._id = uuid.uuid4().hex
        self._is_actor = ray.is_initialized() and ray.get_runtime_context().worker.mode == ray.WORKER_MODE
        self._supervisor = find_supervisor() if self._is_actor and ray.get_gpu_ids() else None

    @property
    def is_on_trial(self) -> bool:
        """Whether a crash would be blamed on the GPU instead of the item."""
        return _ON_TRIAL.is_set()

    def is_surplus(self, execution: str) -> bool:
        """Return whether other actors have already received all blocks of an execution."""
        return self._supervisor is not None and not ray.get(self._supervisor.has_waiting_blocks.remote(execution))

    def ask_for_admission(self) -> None:
        """Register with the supervisor, and exit if the GPU must not be used. Raises EveryItemFails."""
        if not self._supervisor:
            return
        context = ray.get_runtime_context()
        gpu = GpuId(context.get_node_id(), this_node(), str(ray.get_gpu_ids()[0]))
        admission = result_of(self._supervisor.admit.remote(self._id, context.current_actor, gpu))
        if admission is Admission.REFUSED:
            os._exit(1)
        if admission is Admission.ON_TRIAL:
            _ON_TRIAL.set()
        if error := gpu_support.worker_error():
            self.exit_if_broken(BrokenProcess.after(error))

    def loading(self, *, is_shared: bool = False) -> AbstractContextManager[object]:
        """Return the `working_on` context for loading models."""
        return self.working_on(Work(self._id, is_shared=is_shared))

    @contextmanager
    def working_on(self, work: Work) -> Iterator[list[Work]]:
        """Count a death during the block as a crash, and exit if the block breaks the GPU.

        Append further work that the block takes over to the yielded list.
        """
        held = [work]
        if self._supervisor:
            ray.get(self._supervisor.begin.remote(self._id, work))
        try:
            yield held
        except Exception as error:
            self.exit_if_broken(error)
            raise
        finally:
            if self._supervisor:
                ray.get(self._supervisor.end.remote(self._id, [each.name for each in held]))

    def succeeded(self, execution: str = "") -> Work | None:
        """Report that the GPU works, and take over a block that the execution has lost, if there is one."""
        _ON_TRIAL.clear()
        return ray.get(self._supervisor.succeeded.remote(self._id, execution)) if self._supervisor else None

    def exit_if_broken(self, error: Exception) -> None:
        """End the process if the error is its fault, so that Ray replaces it. Outside Ray, raise BrokenProcess."""
        if fault_of(error) is not Fault.PROCESS:
            return
        broken = BrokenProcess.after(error)
        _log.error("%s", broken, exc_info=error)
        if not self._is_actor:
            raise broken
        if self._supervisor:
            ray.get(self._supervisor.exited.remote(self._id, broken.problem))
        os._exit(1)  # An orderly exit would call CUDA, which may hang.
