"""The kinds of gradient checkpointing for one block: recompute everything, or everything except attention.

Attention's result takes a twentieth of a block's activations, but up to half of its operations.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

# torch warns about in-place operations in every selective checkpoint. They are harmless, because attention has none.
logging.getLogger("torch._higher_order_ops.wrap").setLevel(logging.ERROR)

# Reentrant checkpointing would give the LoRA no gradient, because the inputs are frozen. The shape check is off because
# under ZeRO-3 a saved parameter is empty until it is gathered again. The blocks draw no random numbers.
checkpoint_all = partial(checkpoint, use_reentrant=False, determinism_check="none", preserve_rng_state=False)


def checkpoint_keeping_attention(forward: Callable[..., Any], *arguments: Any) -> Any:
    """Run an uncompiled block that keeps only its inputs and the results of torch's attention kernels.

    torch's selective checkpointing would pass every operation through Python, and would reject ZeRO-3's gathering.
    """

    def contexts() -> tuple[_DuringAttention, _DuringAttention]:
        results: deque[Any] = deque()
        return _DuringAttention(_Record(results)), _DuringAttention(_Replay(results))

    return checkpoint_all(forward, *arguments, context_fn=contexts)


def traceable_checkpoint_keeping_attention(forward: Callable[..., Any], block: nn.Module, *arguments: Any) -> Any:
    """Checkpoint a block but keep attention's results, in a form that `torch.compile` can trace."""
    return checkpoint(lambda: forward(block, *arguments), use_reentrant=False, context_fn=_traced_contexts)


def _is_attention(operation: Any) -> bool:
    return "scaled_dot_product" in getattr(operation, "__name__", "")


def _policy(context: object, operation: Any, *args: Any, **kwargs: Any) -> CheckpointPolicy:
    return CheckpointPolicy.MUST_SAVE if _is_attention(operation) else CheckpointPolicy.PREFER_RECOMPUTE


_traced_contexts: Any = partial(create_selective_checkpoint_contexts, _policy)
_traced_contexts.cache_hash = "magicid keeps attention"  # Without it, torch does not cache the traced graph.


class _DuringAttention(TorchFunctionMode):
    """Enters a dispatch mode only for calls of attention, whose kernel is chosen below the level of this mode."""

    def __init__(self, mode: TorchDispatchMode) -> None:
        self._mode = mode

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with self._mode if _is_attention(function) else nullcontext():
            return function(*args, **(kwargs or {}))


class _Record(TorchDispatchMode):
    def __init__(self, results: deque[Any]) -> None:
        super().__init__()
        self._results = results

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operation(*args, **(kwargs or {}))
        if _is_attention(operation):
            self._results.append(tree_map_only(Tensor, Tensor.detach, result))
        return result


class _Replay(_Record):
    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._results.popleft() if _is_attention(operation) else operation(*args, **(kwargs or {}))
