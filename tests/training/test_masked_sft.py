"""Masked SFT learns the photo on the person, and keeps the base model's prediction elsewhere.

A mask is 1 on the person and 0 on the background. The tests train a tiny model on three random "photos" (`CLIPS`),
whose latents have 4x4 positions.
"""

import pytest
import torch
from PIL import Image
from tiny_training import CLIPS, SFT, TEXTS, Killed, equal, kill_at, make_engine, reference_of

from magicid.errors import TrainingError
from magicid.models.backbones.base import add_noise
from magicid.training import sft
from magicid.training.checkpoint import CheckpointStore
from magicid.training.losses.masked_reconstruction import masked_errors

MASKED = SFT.model_copy(update={"masked": True, "steps": 4})
LEFT_HALF = torch.tensor([[1.0, 1.0, 0.0, 0.0]] * 4)


def train(masks, settings=MASKED, **options):
    """Run SFT with these masks by photo name, and return the adapter's weights."""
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
    engine.reset(reference_of(engine), learning_rate=0, weight_decay=0)  # This adapter changes the prediction.
    velocity = backbone.predict_velocity(*inputs)
    inside = (velocity - noise + clean)[..., :2].square().mean()
    outside = (velocity - base)[..., 2:].square().mean()
    loss = masked_errors(engine, backbone, clean, noise, sigma, text, 1.0, LEFT_HALF[None, None, None])
    assert outside > 0
    # The background has the same area as the person, and half of the weight.
    assert (loss - inside).item() == pytest.approx(0.5 * outside.item(), rel=0.05)


@pytest.mark.parametrize(("weight", "area"), [(0.3, 0.3), (0.04, 0.1)])
def test_a_soft_mask_mixes_both_targets_and_a_tiny_area_counts_as_a_tenth(weight, area):
    engine, backbone, _ = make_engine()
    clean = torch.stack([CLIPS["photo0"], CLIPS["photo1"]])
    noise = clean.flip(0) / 2
    predictions = iter([torch.full_like(clean, 0.9), torch.full_like(clean, -0.6)])  # the base model's comes first
    backbone.predict_velocity = lambda *_: next(predictions)
    loss = masked_errors(engine, backbone, clean, noise, torch.ones(2), {}, 1.0, torch.full((2, 1, 1, 4, 4), weight))
    on_person = (-0.6 - noise + clean).square().mean((1, 2, 3, 4))
    torch.testing.assert_close(loss, (weight * on_person + 0.5 * (1 - weight) * 1.5**2) / area)


def test_a_stored_mask_is_scaled_from_bytes_to_weights(tmp_path):
    Image.frombytes("L", (3, 1), bytes([0, 51, 255])).save(tmp_path / "mask.png")
    masks = sft.read_masks(str(tmp_path), [{"clip_id": "whole"}, {"clip_id": "masked", "mask_uri": "mask.png"}])
    torch.testing.assert_close(masks, {"masked": torch.tensor([[0, 0.2, 1]])})


@pytest.mark.slow
def test_a_mask_is_resized_to_the_latents():
    # The same mask is given in pixels, for VAEs that shrink each side by 8 and by 16.
    by_8, by_16 = (train({"photo0": LEFT_HALF.kron(torch.ones(side, side))}) for side in (8, 16))
    assert equal(by_8, by_16)
    assert not equal(by_8, train(None))


@pytest.mark.slow
def test_a_photo_without_a_mask_trains_as_if_the_person_filled_it():
    torch.testing.assert_close(train({"photo0": torch.ones(4, 4)}), train(None), atol=1e-4, rtol=0)


def test_all_steps_show_single_frames_and_keep_their_noise_levels(monkeypatch):
    sample_noise = sft.sample_batch_noise
    frames_and_shifts = []

    def record_call(seed, keys, shape, shift, noise_range):
        frames_and_shifts.append((shape[1], shift))
        return sample_noise(seed, keys, shape, shift, noise_range)

    monkeypatch.setattr(sft, "sample_batch_noise", record_call)
    train({"photo0": LEFT_HALF}, MASKED.model_copy(update={"pictures": 0.75, "picture_shift": 1.0}))
    # `pictures` gives three of the four steps `picture_shift`. The other keeps the trainer's timestep shift of 3.
    assert frames_and_shifts == [(1, 3.0), (1, 1.0), (1, 1.0), (1, 1.0)]


@pytest.fixture
def checkpoints(tmp_path):
    """Return the checkpoints of a training with the mask `LEFT_HALF`, which was killed after three of four steps."""
    store = CheckpointStore(str(tmp_path), "sft")
    with pytest.raises(Killed):
        train({"photo0": LEFT_HALF}, checkpoints=store, on_step=kill_at(3))
    return store


@pytest.mark.slow
def test_a_resumed_training_gives_a_bit_identical_adapter(checkpoints):
    masks = {"photo0": LEFT_HALF}
    assert equal(train(masks, checkpoints=checkpoints), train(masks))


@pytest.mark.slow
def test_a_training_cannot_resume_with_other_masks(checkpoints):
    with pytest.raises(TrainingError, match="settings"):
        train({"photo0": 1 - LEFT_HALF}, checkpoints=checkpoints)
    steps = []
    train({"photo0": LEFT_HALF}, checkpoints=checkpoints, on_step=steps.append)
    assert steps[0] > 1, "the rejected attempt must leave the checkpoints usable"
