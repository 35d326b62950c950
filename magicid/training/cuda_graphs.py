"""Replays the passes of an SFT step as a CUDA graph, because the host cannot launch their short kernels fast enough."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from magicid.errors import cause
from magicid.utils.slowdowns import warn_of_slowdown

Passes = Callable[..., tuple[Tensor, ...]]


class GraphReplay:
    """Runs a function of tensors directly for new input shapes, and as a CUDA graph once they come again.

    The graphs share one pool of memory, which no other work can use until `release` is called. If a graph cannot be
    captured, this is logged once, and the function runs directly from then on.

    Attributes:
        replays: the number of calls that a graph has served.
    """

    def __init__(self) -> None:
        self.replays = 0
        self._has_failed = False
        self._seen: set[Hashable] = set()
        self._graphs: dict[Hashable, tuple[torch.cuda.CUDAGraph, list[Tensor]]] = {}
        self._outputs: tuple[Tensor, ...] = ()

    def run(self, function: Passes, *inputs: Any) -> tuple[Tensor, ...]:
        """Return `function(*inputs)`. The next call may overwrite the result.

        Args:
            function: must be the same until `reset`, with outputs whose shapes do not depend on the inputs.
            inputs: nested tensors. The values of those on the host become constants of their graph.
        """
        key = tuple(leaf.shape if leaf.is_cuda else tuple(leaf.flatten().tolist()) for leaf in tree_leaves(inputs))
        if self._has_failed or key not in self._seen:  # A first run may compile, and it chooses the kernels.
            self.release()
            self._seen.add(key)
            self._outputs = function(*inputs)
            return self._outputs
        if key not in self._graphs and not self._capture(key, function, inputs):
            return function(*inputs)
        graph, graph_inputs = self._graphs[key]
        for graph_input, value in zip(graph_inputs, tree_leaves(inputs), strict=True):
            graph_input.copy_(value)
        graph.replay()
        self.replays += 1
        return self._outputs

    def release(self) -> None:
        """Free the graphs' memory for other work. They are captured again when they are next needed."""
        self._graphs.clear()

    def reset(self) -> None:
        """Forget the function and its shapes, at the end of a training."""
        self.release()
        self._seen.clear()
        self._outputs = ()

    def _capture(self, key: Hashable, function: Passes, inputs: tuple[Any, ...]) -> bool:
        graph = torch.cuda.CUDAGraph()
        graph_inputs = tree_map_only(Tensor, Tensor.clone, inputs)
        pool = next((other.pool() for other, _ in self._graphs.values()), None)
        try:
            # Other threads, such as NCCL's watchdog, may call CUDA meanwhile.
            with torch.cuda.graph(graph, pool, capture_error_mode="thread_local"), _rejecting_waits():
                for output, value in zip(self._outputs, function(*graph_inputs), strict=True):
                    output.copy_(value)
        except RuntimeError as error:
            self._has_failed = True
            self.release()
            warn_of_slowdown(f"SFT runs without CUDA graphs, because capturing one failed ({cause(error)})")
            return False
        self._graphs[key] = graph, tree_leaves(graph_inputs)
        return True


@contextmanager
def _rejecting_waits() -> Iterator[None]:
    """Raise an error before the host waits for the GPU. The wait itself would leave the capture in a broken state."""
    previous = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(action="ignore"):  # torch calls this mode a prototype.
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(previous)
