"""Builds a random LoRA for the tests of split transformers."""

from __future__ import annotations

import torch
from torch import nn

from magicid.models.backbones import differences
from magicid.models.backbones.mixed_lora import LoraWeights


def random_lora(model, *, extracted=False):
    """An extracted LoRA, like the published few-step ones, also changes norms, biases and the first and last layer."""

    def draw(*shape):
        return 0.2 * torch.randn(shape).to(next(model.parameters()).device)

    tensors = {
        name: (draw(4, layer.in_features), draw(layer.out_features, 4))
        for name, layer in model.named_modules()
        if isinstance(layer, nn.Linear) and (extracted or "blocks." in name)
    }
    parameters = model.named_parameters() if extracted else ()
    changed = {name: 0.2 * draw(*p.shape) for name, p in parameters if differences.can_apply(model, name)}
    return LoraWeights(tensors, 1.0, differences=changed)
