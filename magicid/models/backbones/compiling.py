"""Runs a transformer's blocks as compiled code, which is checked before its first use.

Blocks of one class share their code, and the numbers of tokens and clips are symbolic. Other adapters, photo sizes and
clip lengths therefore compile nothing new. torch stores the code in a folder that the processes of a node share.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from magicid.models.backbones.blocks import blocks_of
from magicid.models.backbones.compilation_check import CompilationCheckError, check_compiled_block
from magicid.utils.slowdowns import warn_of_slowdown

COMPILER = "inductor"  # The backend of torch.compile.
# Served videos can need new code for each batch size, clip size and adapter rank. After torch's default limit of 8
# compilations, they would run uncompiled.
_MAX_COMPILATIONS = 32

BlockFunction = Callable[..., Any]
"""Computes a block's output from the `forward` of its class, the block and its arguments."""


def compile_function(function: Callable[..., Any], backend: str | Callable[..., Any] = "") -> Callable[..., Any]:
    """Return a function that is compiled on its first call, by default with Inductor."""
    options: dict[str, Any] = {"backend": backend or COMPILER}
    if "recompile_limit" in inspect.signature(torch.compile).parameters:  # Older versions of torch lack it.
        options["recompile_limit"] = _MAX_COMPILATIONS
    compiled: Callable[..., Any] = torch.compile(function, **options)
    return compiled


def forward_of(block: nn.Module, *arguments: Any) -> Any:
    """Run a block as its class defines it, without any replacement of its `forward`."""
    return type(block).forward(block, *arguments)


def call_forward(forward: Callable[..., Any], block: nn.Module, *arguments: Any) -> Any:
    """Call `forward`, which is an argument because torch cannot look it up in a `maybe_allow_in_graph` class."""
    return forward(block, *arguments)


class BlockCompiler:
    """Compiles functions of blocks, checks every piece of new code, and stops with a warning at the first failure.

    Args:
        on_compile: called before each compilation, for example to extend a time limit.

    Attributes:
        is_active: whether compiled code is still used.
        compilations: the number of graphs that were compiled, or loaded from the node's cache.
    """

    def __init__(self, on_compile: Callable[[], None] = lambda: None) -> None:
        self.is_active = True
        self.compilations = 0
        self._on_compile = on_compile
        self._functions: dict[BlockFunction, BlockFunction] = {}

    def compile_for_inference(self, transformers: Iterable[nn.Module]) -> None:
        """Make the transformers' blocks run compiled from their next pass on."""
        for transformer in transformers:
            for block in blocks_of(transformer):
                block.forward = partial(self._infer, block)

    def _infer(self, block: nn.Module, *arguments: Any, **options: Any) -> Any:
        arguments = positional_arguments(block, arguments, options)
        output = self.run(call_forward, block, arguments)
        return forward_of(block, *arguments) if output is None else output

    def run(
        self,
        function: BlockFunction,
        block: nn.Module,
        arguments: tuple[Any, ...],
        call: Callable[..., Any] = lambda compiled, *inputs: compiled(*inputs),
    ) -> Any | None:
        """Return a block's result from the compiled `function`, or None if the caller must run uncompiled.

        Args:
            function: must give the result of `forward_of`.
            call: receives the compiled function and its arguments and calls it, for example under checkpointing.
        """
        if not self.is_active:
            return None
        compilations = self.compilations
        try:
            compiled = self._compiled(function)
            output = call(compiled, block, *arguments)
            if self.compilations != compilations:
                check_compiled_block(partial(compiled, block), partial(forward_of, block), block, arguments)
        except Exception as error:
            is_compilers_fault = isinstance(error, torch._dynamo.exc.TorchDynamoException | CompilationCheckError)
            if self.compilations == compilations and not is_compilers_fault:
                raise
            self.is_active = False
            warn_uncompiled(_reason(error))
            return None
        return output

    def _compiled(self, function: BlockFunction) -> BlockFunction:
        if function not in self._functions:
            self._on_compile()  # Tracing takes seconds, and comes before the backend's first call.
            _secure_cache_folder()
            self._functions[function] = partial(_with_symbolic_sizes, compile_function(function, self._compile_graph))
        return self._functions[function]

    def _compile_graph(self, graph: torch.fx.GraphModule, inputs: list[Any]) -> Any:
        self.compilations += 1
        self._on_compile()
        return torch._dynamo.lookup_backend(COMPILER)(graph, inputs)


def warn_uncompiled(reason: str) -> None:
    """Tell the user why this process does not compile. `reason` is a clause."""
    warn_of_slowdown(f"the transformer runs uncompiled, because {reason}")


def _reason(error: Exception) -> str:
    if isinstance(error, CompilationCheckError):
        return str(error)
    original = getattr(error, "inner_exception", error)  # torch appends its own advice to a backend's error.
    first_line = str(original).strip().partition("\n")[0]
    return f"compiling failed ({type(original).__name__}: {first_line})"


def positional_arguments(block: nn.Module, arguments: tuple[Any, ...], options: dict[str, Any]) -> tuple[Any, ...]:
    """Return the arguments of a call of a block in the order of its `forward`."""
    if not options:
        return arguments
    bound = inspect.signature(type(block).forward).bind(block, *arguments, **options)
    bound.apply_defaults()
    return bound.args[1:]


def _with_symbolic_sizes(compiled: BlockFunction, block: nn.Module, *arguments: Any) -> Any:
    """Call compiled code, in which only the channels have a fixed size. A mask has no channels."""
    for tensor in tree_leaves(arguments):
        if isinstance(tensor, Tensor):
            for axis in range(tensor.ndim - tensor.is_floating_point()):
                torch._dynamo.maybe_mark_dynamic(tensor, axis)
    return compiled(type(block).forward, block, *arguments)


def _secure_cache_folder() -> None:
    """Close torch's default folder to other users. Its name in /tmp is predictable, and torch runs the code in it."""
    from torch._inductor.runtime.cache_dir_utils import cache_dir, default_cache_dir

    folder = Path(cache_dir())
    if folder == Path(default_cache_dir()):
        if folder.lstat().st_uid != os.getuid():
            raise CompilationCheckError(f"{folder} belongs to another user; set TORCHINDUCTOR_CACHE_DIR to your own")
        folder.chmod(0o700)
