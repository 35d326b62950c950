"""Removes HunyuanVideo's attention mask when all texts in a batch have the same length.

That is always true for a single prompt and for a preference pair. diffusers' transformer builds a mask for every
forward pass, but PyTorch's flash attention accepts none, so a slower kernel would run. This module trims the padding
before the forward pass and then omits the mask.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from diffusers.models.transformers.transformer_hunyuan_video import HunyuanVideoAttnProcessor2_0
from torch import Tensor, nn

from magicid.video_models.base import TEXT_MASK

_HIDDEN = "encoder_hidden_states"


class WholeTextRotary(NamedTuple):
    """Rotary embeddings whose type signals that the texts of this forward pass have no padding.

    The rotary embeddings carry this signal because they are the only argument that reaches every block unchanged. The
    signal therefore stays correct when gradient checkpointing recomputes a block after other forward passes.
    """

    cos: Tensor
    sin: Tensor


class _Attention(HunyuanVideoAttnProcessor2_0):
    """diffusers' attention processor, except that it drops the mask when the text has no padding.

    With a mask, it uses PyTorch's attention regardless of the configured backend, because most backends accept no mask.
    """

    def __init__(self) -> None:
        super().__init__()
        self._with_mask = HunyuanVideoAttnProcessor2_0()

    def __call__(
        self,
        attn: Any,
        hidden_states: Tensor,
        encoder_hidden_states: Tensor | None = None,
        attention_mask: Tensor | None = None,
        image_rotary_emb: Any = None,
    ) -> tuple[Tensor, Tensor]:
        if isinstance(image_rotary_emb, WholeTextRotary):
            return super().__call__(attn, hidden_states, encoder_hidden_states, None, image_rotary_emb)
        return self._with_mask(attn, hidden_states, encoder_hidden_states, attention_mask, image_rotary_emb)


class WholeText:
    """Installs hooks on a HunyuanVideoTransformer3DModel that trim the padding of equally long texts.

    A batch with texts of different lengths keeps its padding and mask. The mask may be on the host. This class is not
    thread-safe.
    """

    def __init__(self, transformer: Any) -> None:
        self._unpadded = False  # Whether the current forward pass has no text padding.
        transformer.register_forward_pre_hook(self._trim_padding, with_kwargs=True)
        transformer.rope.register_forward_hook(self._mark_rotary)
        for block in (*transformer.transformer_blocks, *transformer.single_transformer_blocks):
            block.attn.set_processor(_Attention())

    def _trim_padding(
        self, transformer: nn.Module, inputs: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        self._unpadded = False
        if not {_HIDDEN, TEXT_MASK} <= kwargs.keys():
            return None
        text = kwargs[_HIDDEN]
        mask = kwargs[TEXT_MASK]
        if length := common_length(mask):
            self._unpadded = True
            text = text[:, :length]
            mask = mask.new_ones(len(mask), length, device=text.device)
        return inputs, {**kwargs, _HIDDEN: text, TEXT_MASK: mask.to(text.device)}

    def _mark_rotary(self, rope: nn.Module, inputs: tuple[Any, ...], output: tuple[Tensor, Tensor]) -> Any:
        return WholeTextRotary(*output) if self._unpadded else output


@torch.compiler.disable
def common_length(mask_BL: Tensor) -> int:
    """Return the token count that all texts share, or 0 if their lengths differ or their padding is not at the end."""
    used = mask_BL != 0
    counts = used.sum(1)
    ends = (used * torch.arange(1, used.shape[1] + 1, device=used.device)).amax(1)
    # A mask on a GPU is synchronized once for all three values.
    shortest, longest, end = torch.stack([counts.amin(), counts.amax(), ends.amax()]).tolist()
    return int(longest) if shortest == longest == end else 0
