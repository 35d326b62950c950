"""HunyuanVideo without an attention mask must match the plain transformer, which always uses one.

If all prompts of a batch are equally long, the backbone trims their padding and needs no mask. The two `PROMPTS` differ
in length. The tiny model has two blocks, so each forward pass adds two entries to `masks`.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from magicid.models.backbones import load_backbone
from magicid.models.backbones.base import stack_text
from magicid.video_models.whole_text import common_length
from tests.models.backbones.plain_diffusers import PROMPTS, plain_pipeline
from tests.tiny_models import tiny_recipe

SHORT, LONG = "a man jumps", "a woman walks in the snow"
SIZE = {"sampling__height": 48, "sampling__width": 64}  # 24 tokens of video: more than the text has


@pytest.fixture(scope="module")
def recipe(folders: dict[str, Path]) -> Any:
    return tiny_recipe("hunyuan-480p", folders["hunyuan-480p"], **SIZE)


@pytest.fixture(scope="module")
def backbone(recipe: Any) -> Any:
    return load_backbone(recipe)


@pytest.fixture(scope="module")
def plain(recipe: Any) -> Any:
    return plain_pipeline(recipe).transformer


@pytest.fixture
def masks(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Record whether each attention call over video and text has a mask."""
    seen: list[bool] = []
    attend = F.scaled_dot_product_attention

    def recording_attention(
        query: Tensor, key: Tensor, value: Tensor, attn_mask: Tensor | None = None, **rest: Any
    ) -> Tensor:
        if query.shape[2] > 24:
            seen.append(attn_mask is not None)
        return attend(query, key, value, attn_mask=attn_mask, **rest)

    monkeypatch.setattr(F, "scaled_dot_product_attention", recording_attention)
    return seen


@pytest.mark.parametrize(
    ("prompts", "masked"),
    [([SHORT], False), ([LONG], False), ([SHORT, SHORT], False), ([SHORT, "a woman walks"], False), (PROMPTS, True)],
)
def test_velocity_matches_the_plain_transformer(
    backbone: Any, plain: Any, masks: list[bool], prompts: list[str], masked: bool
) -> None:
    text = backbone.encode_prompts(prompts)
    assert text["encoder_attention_mask"].shape[1] == 16  # Stored embeddings keep their padding.
    masks.clear()  # Ignore the text encoders' calls.
    latents = torch.randn(len(prompts), *backbone.latent_shape())
    sigma = torch.linspace(0.2, 0.9, len(prompts))
    with torch.no_grad():
        actual = backbone.predict_velocity(latents, sigma, text, 6.0)
        assert masks == [masked, masked]
        guidance = torch.full((len(prompts),), 6000.0)
        expected = plain(latents, timestep=1000 * sigma, guidance=guidance, return_dict=False, **text)[0]
    assert masks[2:] == [True, True]
    torch.testing.assert_close(actual, expected, atol=1e-5, rtol=0)


def test_a_clip_of_one_prompt_is_sampled_without_a_mask(backbone: Any, masks: list[bool]) -> None:
    guided = backbone.with_sampling(true_cfg_scale=4.0, negative_prompt="snow")  # The prompts differ in length.
    text = guided.encode_prompts([LONG])
    masks.clear()
    guided.sample_text(text, [0])
    assert masks == [False] * (3 * 2 * 2)  # steps, prompts, blocks


def test_gradients_are_correct_when_a_block_is_recomputed_after_another_forward_pass(recipe: Any, plain: Any) -> None:
    backbone = load_backbone(recipe)
    checkpoint_function = partial(checkpoint, use_reentrant=False)
    backbone.transformer.enable_gradient_checkpointing(checkpoint_function)
    texts = [backbone.encode_prompts([prompt] * 2) for prompt in (SHORT, LONG)]
    texts.append(stack_text([backbone.encode_prompts([prompt]) for prompt in (SHORT, LONG)]))
    latents = torch.randn(2, *backbone.latent_shape())
    sigma = torch.tensor([0.3, 0.6])
    inputs = [latents.clone().requires_grad_() for _ in texts]
    losses = [backbone.predict_velocity(x, sigma, text, 1.0).square().sum() for x, text in zip(inputs, texts)]
    for x, text, loss in zip(inputs, texts, losses):  # Run the backward passes after all forward passes.
        loss.backward()
        plain_latents = latents.clone().requires_grad_()
        guidance = torch.full((2,), 1000.0)
        velocity = plain(plain_latents, timestep=1000 * sigma, guidance=guidance, return_dict=False, **text)[0]
        velocity.square().sum().backward()
        torch.testing.assert_close(x.grad, plain_latents.grad, atol=1e-4, rtol=1e-4)


def test_only_trailing_padding_of_equally_long_texts_is_trimmed() -> None:
    def length(*rows: list[int]) -> int:
        return common_length(torch.tensor(rows))

    assert length([1, 1, 0, 0]) == 2
    assert length([1, 1, 1], [1, 1, 1]) == 3
    assert length([1, 1, 0], [1, 0, 0]) == 0
    assert length([0, 1, 1]) == length([1, 0, 1]) == length([0, 0]) == 0
