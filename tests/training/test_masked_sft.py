"""Masked SFT learns the photo on the person, and keeps the base model's prediction elsewhere."""

import pytest
import torch
from tiny_training import CLIPS, SFT, TEXTS, Killed, equal, kill_at, make_engine, reference_of

from magicid.errors import TrainingError
from magicid.models.backbones.base import add_noise
from magicid.training import sft
from magicid.training.checkpoint import CheckpointStore
from magicid.training.losses.masked_reconstruction import masked_errors

MASKED = SFT.model_copy(update={"masked": True, "steps": 4})
LEFT_HALF = torch.tensor([[1.0, 1.0, 0.0, 0.0]] * 4)


def train(masks, settings=MASKED, **options):
    engine, backbone, trainer = make_engine()
    return sft.train_sft(engine, backbone, CLIPS, TEXTS, settings, trainer, masks=masks, **options).lora_state


def test_the_target_is_the_photo_inside_the_mask_and_the_base_model_outside():
    engine, backbone, _ = make_engine()
    clean = CLIPS["photo0"][None]
    text = TEXTS["photo0"]
    sigma = torch.tensor([0.5])
    noise = torch.randn_like(clean)
    inputs = (add_noise(clean, noise, sigma), sigma, text, 1.0)
    base = backbone.predict_velocity(*inputs)  # A new adapter changes nothing.
    engine.reset(reference_of(engine), learning_rate=0, weight_decay=0)
    velocity = backbone.predict_velocity(*inputs)
    inside = (velocity - noise + clean)[..., :2].square().mean()
    outside = (velocity - base)[..., 2:].square().mean()
    loss = masked_errors(engine, backbone, clean, noise, sigma, text, 1.0, LEFT_HALF[None, None, None])
    assert outside > 0
    assert (loss - inside).item() == pytest.approx(0.5 * outside.item(), rel=0.05)


@pytest.mark.slow
def test_a_mask_fits_any_compression_and_a_photo_without_one_is_learned_whole():
    by_8, by_16 = (train({"photo0": LEFT_HALF.kron(torch.ones(side, side))}) for side in (8, 16))
    assert equal(by_8, by_16)
    assert not equal(by_8, train(None))
    torch.testing.assert_close(train({"photo0": torch.ones(4, 4)}), train(None), atol=1e-4, rtol=0)


def test_all_steps_show_single_frames_and_keep_their_noise_levels(monkeypatch):
    draws = sft.sample_batch_noise
    seen = []

    def watched(seed, keys, shape, shift, noise_range):
        seen.append((shape[1], shift))
        return draws(seed, keys, shape, shift, noise_range)

    monkeypatch.setattr(sft, "sample_batch_noise", watched)
    train({"photo0": LEFT_HALF}, MASKED.model_copy(update={"pictures": 0.75, "picture_shift": 1.0}))
    assert seen == [(1, 3.0), (1, 1.0), (1, 1.0), (1, 1.0)]


@pytest.mark.slow
def test_a_training_resumes_bit_for_bit_and_only_with_its_masks(tmp_path):
    masks = {"photo0": LEFT_HALF}
    checkpoints = CheckpointStore(str(tmp_path), "sft")
    with pytest.raises(Killed):
        train(masks, checkpoints=checkpoints, on_step=kill_at(3))
    with pytest.raises(TrainingError, match="settings"):
        train({"photo0": 1 - LEFT_HALF}, checkpoints=checkpoints)
    assert equal(train(masks, checkpoints=checkpoints), train(masks))
