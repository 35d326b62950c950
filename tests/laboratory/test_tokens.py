"""Tests the MagicMe baseline, which learns a person as a few extra text embeddings (tokens) instead of a LoRA."""

from __future__ import annotations

import pytest
import torch

from magicid import recipe
from magicid.errors import TrainingError
from magicid.laboratory.tokens import TOKENS, LearningTokens, first_tokens, with_tokens
from magicid.training.engine import Engine
from magicid.training.sft import train_sft


def test_tokens_come_before_the_text_and_are_not_masked() -> None:
    text = {
        "encoder_hidden_states": torch.arange(12.0).reshape(1, 3, 4),
        "encoder_attention_mask": torch.tensor([[1, 1, 0]]),
        "pooled_projections": torch.zeros(1, 2),
    }
    extended = with_tokens(text, torch.full((2, 4), 7.0))
    assert extended["encoder_hidden_states"][0, :, 0].tolist() == [7, 7, 0, 4, 8]
    assert extended["encoder_attention_mask"].tolist() == [[1, 1, 1, 1, 0]]
    assert extended["pooled_projections"] is text["pooled_projections"]
    start = first_tokens(text, 500, 0)
    # The expected value is the mean of the two tokens that are not padding.
    assert start.mean(0) == pytest.approx(torch.tensor([2.0, 3, 4, 5]), abs=0.1)
    with pytest.raises(TrainingError, match="do not fit text embeddings of width 4"):
        with_tokens(text, torch.zeros(2, 5))


class MeanTokenBackbone:
    """A fake backbone that ignores the clip and predicts the mean of the text tokens as the velocity."""

    def predict_velocity(self, latents: torch.Tensor, sigma: torch.Tensor, text: dict, guidance: float) -> torch.Tensor:
        return text["encoder_hidden_states"].mean(1)[:, :, None, None, None].expand_as(latents)


def test_train_sft_can_train_the_tokens() -> None:
    first = torch.full((2, 4), 0.5)
    tokens = LearningTokens(MeanTokenBackbone(), first)
    engine = Engine(tokens, precision="float32", device=torch.device("cpu"))
    clips = {"photo": torch.full((4, 1, 16, 16), 3.0)}
    text = {"encoder_hidden_states": torch.zeros(1, 2, 4)}
    settings = recipe.Sft(steps=70, learning_rate=0.3, weight_decay=0)
    trained = train_sft(engine, tokens, clips, {"photo": text}, settings, recipe.Trainer(precision="float32"))
    learnt = tokens.adapter(trained.lora_state)[TOKENS]
    assert learnt.shape == first.shape
    # The ideal velocity averages -3. Only half of the tokens are trained, so each must reach -6.
    assert learnt == pytest.approx(torch.full((2, 4), -6.0), abs=0.5)
