"""The recipe section for the GPU's memory size and for offloading. These settings do not affect the results."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from magicid.recipe.hashing import NoEffect, StoredIfUsed
from magicid.recipe.section import Section


class Memory(Section):
    """GPU memory. Every setting that is not given is chosen to fit the GPU."""

    gpu_gib: float = Field(0, ge=0, description="Usable memory of one GPU in GiB. 0 detects it.")
    host_gib: Annotated[float, StoredIfUsed()] = Field(
        0,
        ge=0,
        description="Host memory in GiB that each GPU's process may use for streamed weights and offloaded tensors. "
        "0 detects it.",
    )
    offload_text_encoder: bool | None = Field(
        None,
        description="Keep the text encoders in host memory and copy one layer at a time to the GPU. If not given, "
        "it is enabled when GPU memory is short.",
    )
    offload_activations: bool | None = Field(
        None,
        description="Keep the activations that the backward pass of training or steering needs in host memory. If not "
        "given, it is enabled when GPU memory is short.",
    )
    training_gib: Annotated[float | None, StoredIfUsed()] = Field(
        None,
        ge=0,
        description="GPU memory in GiB up to which a trainer keeps activations instead of recomputing them. 0 "
        "checkpoints every block. If not given, the trainer uses all memory that fits.",
    )
    sft_checkpointing: Annotated[bool | None, StoredIfUsed(), NoEffect()] = Field(
        None, description="This key has no effect. Use `training_gib` instead."
    )
    stream_for_training: Annotated[float | None, StoredIfUsed()] = Field(
        None,
        ge=0,
        le=1,
        description="Fraction of the transformer's weights that a trainer keeps in host memory, and copies to the GPU "
        "for each use. 0 forbids it. If not given, the part that does not fit is streamed.",
    )
    stream_for_sft: Annotated[float | None, StoredIfUsed()] = Field(
        None,
        ge=0,
        le=1,
        description="Replaces `stream_for_training` during SFT, which needs less GPU memory than HPO. If neither is "
        "given, each stage streams the part that does not fit.",
    )
    stream_for_generation: Annotated[float | None, StoredIfUsed()] = Field(
        None,
        ge=0,
        le=1,
        description="Like `stream_for_training`, but for generators, batches, replicas and `magicid generate`.",
    )

    def _streamed_share(self, *, trains: bool) -> float:
        """Return the fraction of the transformer's weights that a trainer, or else a generator, streams."""
        return (self.stream_for_training if trains else self.stream_for_generation) or 0.0
