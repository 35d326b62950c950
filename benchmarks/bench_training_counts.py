"""Counts two costs of training Wan 14B with `wan-480p-fast`, without a GPU.

    PYTHONPATH=. python benchmarks/bench_training_counts.py

SFT's traffic is the bytes that the passes of one masked step read and write outside the frozen layers' products and
attention. It includes the LoRA's products. It is counted at an eighth of the width, and extrapolated from one and two
blocks. Uncompiled, each operator counts. Compiled, each of Inductor's fused CPU kernels counts; a GPU's may differ.

HPO's recomputation is the share of the operations of full gradient checkpointing that remains within 79 GiB.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch._inductor import config as inductor_config
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from magicid import recipe as recipes
from magicid.models.backbones.compiling import BlockCompiler
from magicid.operations.planning import _fitting
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.random_training import RandomTrainer, random_text
from magicid.operations.planning.sizes import published_sizes
from magicid.training.losses.masked_reconstruction import masked_errors
from magicid.training.step_kinds import KeptBlocks, StepKind

RECIPE = recipes.load("wan-480p-fast")
SIZES = published_sizes(RECIPE)
NARROWING = 8
CPU = torch.device("cpu")
_MOVE_NOTHING = ("empty", "empty_like", "new_empty", "_unsafe_view", "detach")


def is_counted(name: str, shapes: list[Any]) -> bool:
    """Return whether a kernel is neither attention nor a frozen layer's product, which has no axis of the rank."""
    is_product = name.removeprefix("aten.").partition(".")[0] in ("mm", "addmm", "bmm", "convolution")
    has_rank = any(size == RECIPE.lora.rank for shape in shapes for size in shape)
    return "scaled_dot_product" not in name and (has_rank or not is_product)


class OperatorBytes(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.bytes = 0

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(*args, **(kwargs or {}))
        name = operator.overloadpacket.__name__
        tensors = [each for each in tree_leaves((args[name == "copy_" :], result)) if isinstance(each, Tensor)]
        if not operator.is_view and name not in _MOVE_NOTHING and is_counted(name, [each.shape for each in tensors]):
            self.bytes += sum(min(each.nbytes, each.untyped_storage().nbytes()) for each in tensors)
        return result


def narrow_trainer(blocks: int) -> RandomTrainer:
    keys = ("num_attention_heads", "ffn_dim", "text_dim")
    narrow = {**SIZES.transformer, **{key: SIZES.transformer[key] // NARROWING for key in keys}, "num_layers": blocks}
    trainer = RandomTrainer(Costs(RECIPE, replace(SIZES, transformer=narrow)), CPU)
    trainer.engine.blocks.kept_blocks = lambda kind, is_compiled: KeptBlocks(blocks, blocks)
    return trainer


def run_passes(trainer: RandomTrainer) -> None:
    channels, _, height, width = trainer.backbone.latent_shape()
    clean, noise = torch.randn(2, 1, channels, 1, height, width)
    inputs = clean, noise, torch.tensor([0.5]), random_text(trainer.costs, CPU), 1.0, torch.rand(1, 1, 1, height, width)
    with trainer.engine.blocks.in_step(StepKind.FRAME):
        trainer.engine.compute_gradients(masked_errors(trainer.engine, trainer.backbone, *inputs).sum())


def uncompiled_bytes(blocks: int) -> int:
    trainer = narrow_trainer(blocks)
    with OperatorBytes() as counted:
        run_passes(trainer)
    return counted.bytes


def compiled_block_bytes() -> int:
    """Return the bytes of one block's three graphs: the base model's pass, and the adapter's two passes."""
    sizes = []

    def count(kernels: list[Any]) -> list[Any]:
        for kernel in kernels:
            operator = getattr(kernel.node, "op_overload", None) if kernel.is_extern() else None
            shapes = [each.get_size() for each in kernel.node.inputs if each.has_tensor_output()] if operator else []
            if is_counted(str(operator), shapes):
                sizes.append(kernel.get_read_write_buffers_sizes())
        return kernels

    trainer = narrow_trainer(1)
    trainer.engine.compile(compiler := BlockCompiler())
    with inductor_config.patch(_post_fusion_custom_pass=count, force_disable_caches=True):
        run_passes(trainer)
    assert (compiler.is_active, compiler.compilations) == (True, 2)
    return sum(sizes)


def recomputed_share(gpu_gib: float) -> float:
    recipe = _fitting.require_fit(RECIPE, SIZES, gpu_gib).recipe
    limits = (0, recipe.memory.training_gib, 1e4)
    most, ours, least = (Costs(recipe._with_memory(training_gib=gib), SIZES).hpo_round() for gib in limits)
    return (ours - least) / (most - least)


def main() -> None:
    one = uncompiled_bytes(1)
    two = uncompiled_bytes(2)
    outside_blocks = 2 * one - two
    for name, block in (("uncompiled", two - one), ("compiled", compiled_block_bytes())):
        print(f"SFT's traffic, {name}: {NARROWING * (outside_blocks + SIZES.blocks * block) / 1e9:.0f} GB")
    print(f"HPO's recomputation within 79 GiB: {recomputed_share(79):.0%}")


if __name__ == "__main__":
    main()
