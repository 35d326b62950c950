"""Each loss has the value and the gradient that follow from its definition.

A loss that falls during training can still be wrong, for example in a sign. The expected values are therefore written
out here from rectified flow (Liu et al., arXiv:2209.03003) and Diffusion-DPO (Wallace et al., arXiv:2311.12908):

    noisy = (1 - sigma) * clean + sigma * noise        velocity = noise - clean

They share only the random draws with the product. The trained adapter, the reference adapter and the base model all
differ, because most mistakes cancel out while they are equal. test_masked_sft.py checks the loss of masked SFT.
"""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tiny_backbone import SHAPE, MemoryPairs, followed
from tiny_objective import prepared
from tiny_training import CLIPS, SFT, TEXTS, make_engine

from magicid.rewards.head_colours import HeadColours
from magicid.training.loop import Progress
from magicid.training.lora import BASE, REFERENCE
from magicid.training.losses.head_colour import HeadColourLoss
from magicid.training.losses.interface import ClipBatch, Prediction
from magicid.training.losses.preference import PreferenceLoss
from magicid.training.losses.reward_preference import RewardPreferenceLoss
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import PairOrder, Visit, draw
from magicid.training.sft import train_sft

SEED = 11
SHIFT = 3.0  # the tiny trainer's
GUIDANCE_SCALE = 6.0  # that of `prepared`
ERROR_SCALE = 1.7


def predict(backbone, name, clean, text, shift=SHIFT):
    """Noise a clip with its first draw. Return the predicted velocity, the true one and the noise level."""
    drawn = draw(SEED, name, 0, SHAPE, shift)
    noisy = (1 - drawn.sigma) * clean + drawn.sigma * drawn.noise
    velocity = backbone.predict_velocity(noisy[None], drawn.sigma[None], text, GUIDANCE_SCALE)[0]
    return velocity, drawn.noise - clean, drawn.sigma


def squared_error(*arguments):
    velocity, true_velocity, _ = predict(*arguments)
    return (velocity - true_velocity).square().mean()


def in_mid_training(**changes):
    """Return the context and the objective of an HPO round whose adapter has left its reference."""
    context, objective, reference = prepared(seed=SEED, **changes)
    context.engine.set_reference(reference)
    context.engine.reset({name: -2 * tensor for name, tensor in reference.items()}, learning_rate=0, weight_decay=0)
    return replace(context, error_scale=ERROR_SCALE), objective


def take_gradient(engine):
    gradient = engine.mean_gradient()
    engine.zero_grad()
    return gradient


def assert_is_gradient_of(loss, gradient, engine):
    engine.backward(loss)
    expected = take_gradient(engine)
    assert (gradient - expected).norm() < 1e-3 * expected.norm()


def test_the_sft_loss_is_the_mean_squared_error_of_the_velocity():
    engine, backbone, trainer = make_engine()
    errors = [squared_error(backbone, name, clean, TEXTS[name]).item() for name, clean in CLIPS.items()]
    keys = {"steps": 1, "batch_size": len(CLIPS), "seed": SEED, "guidance_scale": GUIDANCE_SCALE}
    (row,) = train_sft(engine, backbone, CLIPS, TEXTS, SFT.model_copy(update=keys), trainer).history
    assert row["loss"] == pytest.approx(np.mean(errors), rel=1e-5)


@pytest.mark.parametrize(
    ("kind", "column", "beta", "shift"),
    [(PreferenceLoss, "loss", 8.0, SHIFT), (RewardPreferenceLoss, "reward_loss", 8.0 * 0.25, SHIFT * 2)],
)
def test_a_preference_loss_is_diffusion_dpo_with_an_anchor_on_the_winner(kind, column, beta, shift):
    context, _ = in_mid_training(batch_size=1, beta=8.0, anchor=0.1, reward_beta_factor=0.25, reward_shift_factor=2)
    engine = context.engine
    pairs = MemoryPairs(static=0, dynamic=1)
    term = kind(pairs, PairOrder(pairs.kinds, 1, 0.5, SEED), weight=0.6)
    logged = term.accumulate(context, Progress(engine, None, context.trainer, SEED, ""), 0)
    gradient = take_gradient(engine)

    def errors():
        pair = pairs["dy0"]
        return [squared_error(context.backbone, "dy0", clip, pair.text, shift) for clip in (pair.winner, pair.loser)]

    with engine.frozen_adapter(REFERENCE):
        reference_winner, reference_loser = errors()
    winner, loser = errors()
    beta *= ERROR_SCALE
    dpo = torch.log(1 + torch.exp(beta / 2 * ((winner - reference_winner) - (loser - reference_loser))))
    assert abs(dpo - np.log(2)) > 1e-3, "the adapters must differ enough to show a mistake"
    assert logged[column] == pytest.approx(dpo.item(), rel=1e-5)
    assert_is_gradient_of(0.6 * (dpo + 0.1 * beta * winner), gradient, engine)


def test_the_clip_losses_are_the_face_distance_and_the_distance_from_the_guided_reference():
    context, objective = in_mid_training(batch_size=1, likeness=0.3, hold=5, motion_guidance=2, spare_fast_clips=False)
    engine = context.engine
    logged = objective.clip_losses.backward(context, [(Visit("own0", 0), 1.0)])
    gradient = take_gradient(engine)

    clip = objective.clip_losses.clips["own0"]
    inputs = (context.backbone, "own0", clip.latents, clip.text)
    with engine.frozen_adapter(REFERENCE):
        reference = predict(*inputs)[0]
    with engine.frozen_adapter(BASE):
        base = predict(*inputs)[0]
    velocity, true_velocity, sigma = predict(*inputs)

    # A perfect prediction gives the stored clip, and an error of the velocity moves it by sigma times as much.
    predicted_clip = clip.latents - sigma * (velocity - true_velocity)
    face = predicted_clip[:, 0, 0, 0]  # The tiny recogniser's embedding is the first latent pixel.
    cosine = face @ followed().person / face.norm()
    first_frame, second_frame = (base - reference).unbind(1)
    lost_motion = torch.stack([first_frame - second_frame, second_frame - first_frame], 1) / 2
    distance = (velocity - (reference + 1.5 * lost_motion)).square().mean()  # 1.5 is this person's motion weight.

    assert logged == pytest.approx({"likeness": cosine.item(), "held": distance.item()}, rel=1e-4)
    assert_is_gradient_of(0.3 * (1 - cosine) + 5 * ERROR_SCALE * distance, gradient, engine)


def test_the_head_colour_loss_is_the_mean_excess_over_the_photos_range():
    loss = HeadColourLoss.__new__(HeadColourLoss)
    loss.colours = HeadColours(torch.full((3, 8, 8), 0.4), torch.full((3, 8, 8), 0.6), torch.ones(8, 8, dtype=bool))
    picture = 255 * torch.tensor([0.9, 0.5, 0.25]).view(1, 3, 1, 1).expand(1, 3, 64, 64)
    landmarks = np.array([[[28, 32], [36, 32], [32, 36], [29, 40], [35, 40]]], np.float32)
    corner = np.array([500, 300])  # Only this window of the frame is decoded.
    prediction = Prediction(None, None, {})
    prediction.decoded_faces.append(SimpleNamespace(pictures=picture, frames=[0], corner=corner))
    batch = ClipBatch([OwnClip("clip", None, {}, landmarks + corner)], [Visit("clip", 0)], None, None)
    distance, _ = loss(batch, prediction)
    # Red is 0.3 above the range, green is within it, and blue is 0.15 below it.
    assert distance.tolist() == pytest.approx([(0.3 + 0 + 0.15) / 3])
