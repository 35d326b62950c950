"""Connects the ranks of a replica, and carries rank 0's commands to the others in one order."""

from __future__ import annotations

import io
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from magicid._faults import is_gpu_error
from magicid.errors import GpuMemoryError

# A rank that stalls this long during a command ends the replica. It allows for one rank compiling while others wait.
TIMEOUT = timedelta(minutes=3)
_IDLE_TIMEOUT = timedelta(days=3650)


class RankFailure(RuntimeError):
    """The ranks are out of step, so the replica must be replaced.

    This is not a `MagicIDError`, because those fail one video and let the batch continue.

    Attributes:
        memory_error: The rank's error with its advice, if the rank ran out of memory.
        is_gpu_error: Whether a GPU reported the error. A rank that died may have been killed for its host memory.
    """

    def __init__(self, problem: str, error: BaseException | None = None) -> None:
        super().__init__(problem)
        self.memory_error = error if isinstance(error, GpuMemoryError) else None
        self.is_gpu_error = error is not None and is_gpu_error(error)


class Channel:
    """One rank's connection to the others on its machine. Creating it starts torch's default process group.

    Args:
        store: The path of an empty file through which the ranks find each other.
        device: This rank's device. GPUs communicate over NCCL, and CPUs over gloo.

    Attributes:
        on_failure: Is called with each `RankFailure` before it is raised, in the thread that sent the command.
    """

    def __init__(self, store: str, rank: int, size: int, device: torch.device) -> None:
        # Neither library authenticates its peers, so they must not listen on the network.
        loopback = "lo" if sys.platform == "linux" else "lo0"
        os.environ["GLOO_SOCKET_IFNAME"] = os.environ["NCCL_SOCKET_IFNAME"] = loopback
        dist.init_process_group("nccl" if device.type == "cuda" else "gloo", f"file://{store}", TIMEOUT, size, rank)
        dist.all_reduce(torch.zeros(1, device=device))  # NCCL connects lazily, but should fail at start-up.
        # Idle ranks wait on the host. Waiting in NCCL would keep their GPUs busy and run into its timeout.
        self._cpu_group: Any = dist.new_group(backend="gloo", timeout=_IDLE_TIMEOUT if rank else TIMEOUT)
        self._device = device
        self._lock = threading.Lock()
        self._problem = ""
        self.on_failure: Callable[[RankFailure], None] = lambda failure: None

    @contextmanager
    def command(self, name: str, *arguments: object) -> Iterator[None]:
        """Send a command from rank 0, whose own share of the work is the `with` block. Other threads wait for its end.

        Raises:
            RankFailure: Any error, including a lack of memory, interrupted this command or an earlier one. The other
                ranks may be anywhere in its exchanges, so it cannot be retried.
        """
        with self._lock:
            try:
                if self._problem:
                    raise RankFailure(self._problem)
                self._send((name, arguments))
                yield
            except Exception as error:
                self._problem = self._problem or f"`{name}` failed on rank 0: {type(error).__name__}: {error}"
                failure = RankFailure(self._problem, error).with_traceback(error.__traceback__)
                self.on_failure(failure)
                raise failure from None  # With an out-of-memory error as its cause, callers would retry.

    def receive(self) -> tuple[str, tuple[Any, ...]]:
        """Wait for rank 0's next command, and return its name and arguments. GPU tensors arrive on this rank's GPU."""
        pickled = [b""]
        dist.broadcast_object_list(pickled, 0, self._cpu_group)
        name, arguments = _Unpickler(pickled[0], self._device, self._broadcast).load()
        return name, arguments

    def _send(self, command: object) -> None:
        pickled = io.BytesIO()
        pickler = _Pickler(pickled)
        pickler.dump(command)
        dist.broadcast_object_list([pickled.getvalue()], 0, self._cpu_group)
        for tensor in pickler.tensors:
            self._broadcast(tensor.contiguous())

    def _broadcast(self, tensor: Tensor) -> None:
        dist.broadcast(tensor, 0, self._cpu_group if tensor.is_cpu else None)


class _Pickler(pickle.Pickler):
    """Collects tensors instead of pickling them, so that they can travel directly from GPU to GPU."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.tensors: list[Tensor] = []

    def persistent_id(self, value: object) -> object:
        if not isinstance(value, Tensor):
            return None
        self.tensors.append(value)
        return value.shape, value.dtype, value.is_cpu


class _Unpickler(pickle.Unpickler):
    """Allocates each tensor that `_Pickler` left out, and calls `fill` to receive its values."""

    def __init__(self, pickled: bytes, device: torch.device, fill: Callable[[Tensor], None]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._device = device
        self._fill = fill

    def persistent_load(self, description: Any) -> Tensor:
        shape, dtype, is_cpu = description
        tensor = torch.empty(shape, dtype=dtype, device="cpu" if is_cpu else self._device)
        self._fill(tensor)
        return tensor
