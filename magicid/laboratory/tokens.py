"""The MagicMe baseline, which represents a person with a few learned text tokens instead of a LoRA.

It works with any video backbone.

In Magic-Me, the base model is frozen and "extended tokens" next to the class word are trained to reconstruct the
photos. Here the tokens are vectors in the text encoder's output space, so training needs no text encoder. Magic-Me's
segmentation of the photos is not implemented.

Reference: Ma et al., Magic-Me: Identity-Specific Video Customized Diffusion, 2024, arXiv:2402.09368.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from magicid.errors import TrainingError
from magicid.models.backbones.base import TextEmbeddings, VideoBackbone
from magicid.training.lora import POLICY, LoraState

TOKENS = "extended_tokens"  # The key of a token adapter's only tensor, which has shape (K, D).
_OFFSET_KEY = "lora_moved"
_HIDDEN = "encoder_hidden_states"
_MASK = "encoder_attention_mask"


def with_tokens(text: TextEmbeddings, tokens: Tensor) -> TextEmbeddings:
    """Prepend K learned tokens to the text embeddings of B prompts, each with L tokens of width D.

    The learned tokens go at the start because the end of a prompt is padding.

    Args:
        text: `encoder_hidden_states` (B, L, D), and `encoder_attention_mask` (B, L) if the model uses a mask.
        tokens: The learned tokens (K, D).

    Raises:
        TrainingError: The tokens and the text embeddings have different widths.
    """
    hidden = text[_HIDDEN]
    if tokens.ndim != 2 or tokens.shape[1] != hidden.shape[-1]:
        raise TrainingError(
            f"extended tokens of shape {tuple(tokens.shape)} do not fit text embeddings of width {hidden.shape[-1]}",
            "use tokens that were trained on this base model",
        )
    extra = tokens.to(hidden).expand(len(hidden), -1, -1)
    extended = {**text, _HIDDEN: torch.cat([extra, hidden], dim=1)}
    if _MASK in text:
        extended[_MASK] = torch.cat([text[_MASK].new_ones(len(hidden), len(tokens)), text[_MASK]], dim=1)
    return extended


def first_tokens(text: TextEmbeddings, count: int, seed: int) -> Tensor:
    """Return the initial values of `count` learnable tokens, with shape (count, embedding width).

    Each token is `mean + 0.1 * std * noise`. The mean and standard deviation are taken over the caption's token
    embeddings, and the noise is standard normal.
    """
    hidden = text[_HIDDEN][0].float()
    if _MASK in text:
        hidden = hidden[text[_MASK][0].bool()]
    spread = hidden.std(0, unbiased=False)
    noise = torch.randn(count, hidden.shape[-1], generator=torch.Generator().manual_seed(seed))
    return hidden.mean(0).cpu() + 0.1 * spread.cpu() * noise


class LearningTokens(nn.Module):
    """Wraps a frozen video model and trainable text tokens, so that `train_sft` can train the tokens like a LoRA.

    Pass this object to `train_sft` as the backbone, and to the training engine as the module to optimize. Its only
    parameter is each token's offset from its initial value. The offset starts at zero, like a LoRA's B matrix.
    """

    def __init__(self, backbone: VideoBackbone, first: Tensor) -> None:
        super().__init__()
        self.base = backbone
        self.first = first
        self.add_module(POLICY, nn.ParameterDict({_OFFSET_KEY: torch.zeros_like(first)}))

    def predict_velocity(
        self, latents_BCFHW: Tensor, sigma_B: Tensor, text: TextEmbeddings, guidance_scale: float | Tensor
    ) -> Tensor:
        """Predict the velocity with the base model, after prepending the tokens to the text embeddings."""
        offsets = self.get_parameter(f"{POLICY}.{_OFFSET_KEY}")
        return self.base.predict_velocity(
            latents_BCFHW, sigma_B, with_tokens(text, self.first + offsets), guidance_scale
        )

    def adapter(self, trained: LoraState) -> LoraState:
        """Add the trained offsets to the initial tokens, and return the final tokens as an adapter state dict."""
        return {TOKENS: self.first.cpu() + trained[_OFFSET_KEY]}
