"""Decides which actor of a GPU pool processes which block.

Ray Data sends each block to any free actor, and would repeat it only in the same one. An actor therefore asks here
before it starts a block, and afterwards takes over the blocks that other actors have failed or lost.

A block is a short list of items, such as clips, and a workload is all the blocks of one pool. A failed block is
repeated on another GPU, whose result (the verdict) shows whether an item or the first GPU was at fault. A GPU is
*proven* once it has finished an item, and *suspect* while it has an unexplained failure and has finished nothing since.
"""

from __future__ import annotations

import enum
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from magicid._faults import FAILURES_BEFORE_PAUSE
from ray_jobs.runtime.actors import actor_method
from ray_jobs.runtime.capacity import Capacity
from ray_jobs.runtime.gpu_health import OpenFailure
from ray_jobs.runtime.trials import Death, Process, Trials


class Block(NamedTuple):
    """A block's name, and its pickled items."""

    name: str
    items: bytes


class Instruction(enum.Enum):
    """What an actor does if it gets no block."""

    RETURN = enum.auto()  # It returns its results to Ray Data.
    WAIT = enum.auto()  # It asks again soon.
    EXIT = enum.auto()  # It ends its process, so that Ray replaces it on another GPU.


@dataclass
class _Call:
    """One call of an actor by Ray Data. `taken` holds the blocks whose results the actor's death would lose."""

    process_id: str
    taken: list[str] = field(default_factory=list)


@dataclass
class _Execution:
    """One Ray Data execution of a workload's missing blocks.

    Attributes:
        blocks: The pickled items of all blocks, by name.
        unsent: The blocks that Ray Data has not sent yet, in order.
        waiting: The blocks that need an actor, in order.
        calls: The running calls, by the name of the block that Ray Data sent.
        standby: The call that stays open in case an unproven GPU fails one of the last blocks.
    """

    blocks: Mapping[str, bytes]
    unsent: dict[str, None]
    waiting: list[str] = field(default_factory=list)
    calls: dict[str, _Call] = field(default_factory=dict)
    standby: str = ""


class BlockRouting(Trials):
    """Assigns blocks to actors, using the records of processes and failures that `Trials` keeps."""

    def __init__(
        self, survey: Callable[[], Capacity], is_fixed: bool, clock: Callable[[], float] = time.monotonic
    ) -> None:
        super().__init__(survey, is_fixed, clock)
        self._executions: dict[str, _Execution] = {}  # by workload

    @actor_method
    def open_execution(self, workload: str, blocks: Mapping[str, bytes]) -> None:
        """Expect Ray Data to send these blocks in this order."""
        self._executions[workload] = _Execution(blocks, dict.fromkeys(blocks))

    @actor_method
    def close_execution(self, workload: str) -> bool:
        """Forget a workload's execution, and return whether any actor has received a block."""
        execution = self._executions.pop(workload, None)
        return execution is None or len(execution.unsent) < len(execution.blocks)

    @actor_method
    def has_unsent_blocks(self, workload: str) -> bool:
        """Return whether Ray Data may still send a block to a new actor."""
        return workload in self._executions and bool(self._executions[workload].unsent)

    @actor_method
    def next_block(self, process_id: str, sent: Block, is_new: bool) -> Block | Instruction:
        """Return the next step of the call in which Ray Data sent a block. `is_new` marks the call's first question.

        Raises:
            EveryItemFails: The workload must stop.
        """
        found = self._find(process_id)
        execution = self._executions.get(found[0].workload) if found else None
        if not (found and execution):  # The supervisor has restarted, or the job is ending the pool.
            return sent if is_new else Instruction.RETURN
        process, workload = found
        if workload.stop:
            raise workload.stop
        call = execution.calls.setdefault(sent.name, _Call(process_id))
        self._receive(execution, sent.name)
        if execution.standby == sent.name:
            execution.standby = ""
        if process.gpu in self._health.quarantined():
            return Instruction.EXIT

        pause = self._pause(process, execution) if execution.unsent else None
        for name in self._in_order(process, execution.waiting, sent.name):
            if self._may_take(process, name, is_paused=pause is not None):
                execution.waiting.remove(name)
                call.taken.append(name)
                return Block(name, execution.blocks[name])
        if pause:
            return pause
        if self._needs_standby(process, execution):
            execution.standby = sent.name
            return Instruction.WAIT
        del execution.calls[sent.name]
        return Instruction.RETURN

    @actor_method
    def block_ended(self, process_id: str, block: str, is_repeated: bool, has_finished_items: bool) -> None:
        """Record that a process has left a block, and whether another GPU must repeat it."""
        process = self._processes.get(process_id)
        if not process:
            return
        process.items = {key: its_block for key, its_block in process.items.items() if its_block != block}
        if not is_repeated:
            if has_finished_items:  # An error outside any item is recorded under the block's name.
                self._health.explain(process.workload, block, [process.gpu])
            self.settle(process_id, block)
        elif execution := self._executions.get(process.workload):
            for call in execution.calls.values():
                if block in call.taken:
                    call.taken.remove(block)
                    execution.waiting.append(block)

    @actor_method
    def exited(self, process_id: str, death: Death = Death.EXTERNAL, problem: str = "") -> None:
        """Forget a process, judge the items that it was running, and offer its blocks to the other actors."""
        for execution in self._executions.values():
            for name, call in list(execution.calls.items()):
                if call.process_id == process_id:
                    execution.waiting += execution.calls.pop(name).taken
        super().exited(process_id, death, problem)

    def _receive(self, execution: _Execution, name: str) -> None:
        if name not in execution.unsent:
            return
        is_last = name == next(reversed(execution.unsent))
        # Once the last block has arrived, any other was probably sent to an actor that has died.
        for arrived in list(execution.unsent) if is_last else [name]:
            del execution.unsent[arrived]
            execution.waiting.append(arrived)

    def _active_processes(self, workload: str) -> list[Process]:
        execution = self._executions.get(workload)
        if execution is None or execution.unsent:
            return super()._active_processes(workload)
        return [self._processes[call.process_id] for call in execution.calls.values()]

    def _standing(self, process: Process) -> int:
        """Return how much a failure in this process says about its item: 0 if suspect, 1 if unproven, 2 if proven."""
        return 0 if self._health.recent_failures(process.gpu) else 1 + (process.gpu in self._health.proven)

    def _in_order(self, process: Process, blocks: list[str], sent: str) -> list[str]:
        """Return the blocks in the order in which a process tries them.

        A suspect GPU starts with the blocks that failed elsewhere, because their GPUs stay idle until their verdicts.
        Failed blocks that can run on no other GPU come last.
        """

        def position(block: str) -> tuple[int, bool]:
            if not (failures := self._health.failures_in(process.workload, block)):
                return 1, block != sent
            if not self._can_repeat(failures[-1]):
                return 2, False
            return min(1, self._standing(process)), block != sent

        return sorted(blocks, key=position)

    def _may_take(self, process: Process, block: str, *, is_paused: bool) -> bool:
        if not (failures := self._health.failures_in(process.workload, block)):
            return not is_paused
        own_setup_failures = [failure for failure in self._awaited_failures(process) if failure.is_setup]
        if self._can_move(own_setup_failures):  # The process would fail any block.
            return False
        # The block avoids all GPUs that have failed it, or if no other is left, at least those of its latest failure.
        latest = failures[-1]
        if not self._can_repeat(latest):  # It may crash this GPU again, so it runs last.
            return not self.has_unsent_blocks(process.workload)
        avoided = {gpu for failure in failures if self._can_repeat(failure) for gpu in failure.gpus}
        avoided |= self._suspects(latest)
        if not self._can_repeat(latest, unavailable=avoided | self.idle_gpus()):
            avoided = self._suspects(latest)
        others = (other for other in self._active_processes(process.workload) if other.gpu not in avoided)
        return process.gpu not in avoided and all(self._standing(other) <= self._standing(process) for other in others)

    def _awaited_failures(self, process: Process) -> list[OpenFailure]:
        """Return the recent failures of a process's GPU and workload that another GPU will repeat."""
        recent = self._health.recent_failures(process.gpu)
        return [failure for failure in recent if failure.workload == process.workload and self._can_repeat(failure)]

    def _pause(self, process: Process, execution: _Execution) -> Instruction | None:
        """Return how a process avoids new blocks until its failures are explained, or None if it need not.

        A GPU that fails quickly would otherwise spoil most blocks before its first verdict.
        """
        failures = self._awaited_failures(process)
        is_setup = any(failure.is_setup for failure in failures)
        if len(failures) < FAILURES_BEFORE_PAUSE and not is_setup:
            return None
        others = [other for other in self._active_processes(process.workload) if other.gpu != process.gpu]
        blocks = {block for failure in failures for block in failure.items.values()}
        is_running = any(blocks.intersection(call.taken) for call in execution.calls.values())
        waiting = blocks.intersection(execution.waiting)
        if is_running or any(self._may_take(other, block, is_paused=True) for other in others for block in waiting):
            return Instruction.WAIT
        is_doubtful = is_setup or process.gpu not in self._health.proven  # Otherwise a reload is not worth its time.
        return Instruction.EXIT if is_doubtful and self._can_move(failures) else None

    def _can_move(self, failures: list[OpenFailure]) -> bool:
        """Return whether a GPU that is not reserved could repeat one of these failures' items."""
        return any(self._can_repeat(failure, unavailable=self.idle_gpus()) for failure in failures)

    def _needs_standby(self, process: Process, execution: _Execution) -> bool:
        """Return whether this call stays open. Ray Data ends idle actors, so a repetition would need a new one."""
        if execution.unsent or execution.standby in execution.calls or process.gpu not in self._health.proven:
            return False
        others = (self._processes[call.process_id] for call in execution.calls.values())
        return any(other.gpu not in self._health.proven for other in others)
