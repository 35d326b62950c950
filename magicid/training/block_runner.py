"""Runs the transformer's blocks in training: with as much gradient checkpointing as a step needs, and compiled."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from magicid.models.backbones import offload
from magicid.models.backbones.blocks import blocks_of
from magicid.models.backbones.compiling import BlockCompiler, call_forward, forward_of, positional_arguments
from magicid.training import recomputation
from magicid.training.step_kinds import KeptBlocks, StepKind


class BlockRunner:
    """Decides for each block of a trainer's transformer what it keeps, and whether it runs compiled.

    Attributes:
        kept_blocks: gives the blocks that keep activations in a kind of step, given whether they are compiled.
        has_adapter: whether an adapter is active. The engine sets it.
    """

    def __init__(self, transformer: Any) -> None:
        self._transformer = transformer
        self._from_last = {block: position for position, block in enumerate(reversed(blocks_of(transformer)))}
        self._default = KeptBlocks(len(self._from_last), len(self._from_last))
        self.kept_blocks: Callable[[StepKind, bool], KeptBlocks] = lambda kind, is_compiled: self._default
        self.has_adapter = True
        self._kept: dict[bool, KeptBlocks] = {}  # for the current step, by whether the blocks are compiled
        self._compiler: BlockCompiler | None = None
        self._stream_counts: dict[type, int] = {}

    def enable_checkpointing(self, *, by_default: bool) -> None:
        """Allow gradient checkpointing. With `by_default`, it applies to all blocks until `kept_blocks` is replaced."""
        if by_default:
            self._default = KeptBlocks()
        if by_default or getattr(self._transformer, "_supports_gradient_checkpointing", False):
            self._transformer.enable_gradient_checkpointing(self._run_checkpointed)

    def compile(self, compiler: BlockCompiler) -> None:
        """Run the blocks compiled from now on. Call this through `Engine.compile`, which prepares the adapters."""
        self._compiler = compiler
        for block in self._from_last:
            block.forward = partial(self._run_compiled, block)

    @property
    def has_compiler(self) -> bool:
        """Whether `compile` was called, even if compiling has failed since."""
        return self._compiler is not None

    @property
    def is_compiled(self) -> bool:
        """Whether the next pass uses compiled code."""
        return self._compiler is not None and self._compiler.is_active

    @contextmanager
    def in_step(self, kind: StepKind) -> Iterator[None]:
        """Return a context for the forward passes of a kind of step, including those of its frozen adapters."""
        self._kept = {is_compiled: self.kept_blocks(kind, is_compiled) for is_compiled in (False, True)}
        try:
            with offload.suspended() if self._kept[False].skips_offloading else nullcontext():
                yield
        finally:
            self._kept = {}

    def _keeps(self, block: nn.Module, *, is_compiled: bool) -> tuple[bool, bool]:
        """Return whether a block keeps all of its activations, and whether it keeps at least its attention's result."""
        kept = self._kept.get(is_compiled, self._default)
        position = self._from_last.get(block, len(self._from_last) - 1)  # An inner module counts as the first block.
        return position < kept.whole, position < kept.attention

    def _run_checkpointed(self, block: nn.Module, *arguments: Any) -> Any:
        if self._compiler and block in self._from_last:
            # A recomputation must repeat the code of its forward pass, even if compiling has failed in between. Only
            # `_run_compiled` knows that code.
            return block(*arguments)
        return self._run_uncompiled(block, block, arguments)

    def _run_uncompiled(self, block: nn.Module, forward: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        is_whole, keeps_attention = self._keeps(block, is_compiled=False)
        if is_whole or not torch.is_grad_enabled():
            return forward(*arguments)
        if keeps_attention:
            return recomputation.checkpoint_keeping_attention(forward, *arguments)
        return recomputation.checkpoint_all(forward, *arguments)

    def _run_compiled(self, block: nn.Module, *arguments: Any, **options: Any) -> Any:
        arguments = positional_arguments(block, arguments, options)
        output = self._try_compiled(self._compiler, block, arguments) if self._compiler and self.is_compiled else None
        return self._run_uncompiled(block, partial(forward_of, block), arguments) if output is None else output

    def _try_compiled(self, compiler: BlockCompiler, block: nn.Module, arguments: tuple[Any, ...]) -> Any | None:
        needs_gradient = torch.is_grad_enabled()
        is_differentiable = needs_gradient or self.has_adapter
        arguments = self._with_uniform_streams(block, arguments, requires_grad=is_differentiable)
        if not is_differentiable:
            return compiler.run(call_forward, block, arguments)

        # A frozen adapter runs the code of the trained one. Other code would round differently, and HPO's large beta
        # would amplify that into a preference.
        is_whole, keeps_attention = self._keeps(block, is_compiled=True)
        with torch.enable_grad():
            if keeps_attention and not is_whole:
                output = compiler.run(recomputation.traceable_checkpoint_keeping_attention, block, arguments)
            elif is_whole or not needs_gradient:
                output = compiler.run(call_forward, block, arguments)
            else:
                output = compiler.run(call_forward, block, arguments, call=recomputation.checkpoint_all)
        return output if needs_gradient else tree_map_only(Tensor, Tensor.detach, output)

    def _with_uniform_streams(
        self, block: nn.Module, arguments: tuple[Any, ...], *, requires_grad: bool
    ) -> tuple[Any, ...]:
        """Give the streams of tokens, which each block passes to the next, the same properties for all blocks.

        The first block would otherwise need its own code, because its inputs have another layout and no gradient.
        """
        if type(block) not in self._stream_counts:
            with torch.no_grad():
                self._stream_counts[type(block)] = len(tree_leaves(forward_of(block, *arguments)))
            torch.clear_autocast_cache()  # Its copies of the adapter would carry no gradient.
        count = self._stream_counts[type(block)]
        streams = []
        for stream in arguments[:count]:
            if stream._is_view() or not stream.is_contiguous():
                stream = stream.clone(memory_format=torch.contiguous_format)
            streams.append(stream.detach().requires_grad_() if requires_grad and not stream.requires_grad else stream)
        return *streams, *arguments[count:]
