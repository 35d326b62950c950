"""Tests steering, which moves latents along a face recogniser's gradient so that a clip resembles its people more.

The people are cartoons, and the `world:` models are the small bundled ones for them. `Steering` takes a differentiable
face similarity (`likeness`), a face detector, one target embedding per person, and a strength.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch

from magicid import recipe
from magicid.clips.steering import LEVELS, Steering
from magicid.models.backbones import load_backbone
from magicid.models.face_detector import FaceDetector
from magicid.models.locations import resolve
from magicid.rewards.identity import IdentityReward
from magicid.rewards.likeness import Likeness, person_of
from magicid.rewards.recogniser import Recogniser
from magicid.world.renderer import render_clips, sample_people

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def likeness() -> Likeness:
    faces = IdentityReward.from_pretrained(resolve("world:identity"))
    return Likeness(load_backbone(recipe.load("face-world"), parts=("vae",)), Recogniser(faces.recogniser))


@pytest.fixture(scope="module")
def clips() -> np.ndarray:
    """Return uint8 clips (2, 5, H, W, 3) of two people who perform the same action."""
    return render_clips(sample_people(2, seed=3), [2, 2], [1, 1], [5, 5]).frames[:, :5]


def moved(steering: Steering, latents: torch.Tensor, levels: list[float]) -> torch.Tensor:
    """Steer at each noise level as if the model predicted the current clip exactly, and return the clean clip."""
    clean = latents
    for sigma in levels:
        if steering.is_due(sigma):
            clean = clean + (steering.move(latents, clean, sigma) - latents) / (1 - sigma)
    return clean


def test_steering_raises_likeness_for_an_independent_recogniser(likeness, clips) -> None:
    find = FaceDetector.from_pretrained(resolve("world:identity"), detection_size=128).boxes
    reward, metric = (
        IdentityReward.from_pretrained(resolve(name), detection_size=128)
        for name in ("world:identity", "world:identity_metric")
    )
    with torch.inference_mode():  # Callers that do not train may use inference mode.
        person = person_of(reward.embed(clips[1]))[None]
    latents = likeness.autoencoder.encode_video(clips[:1])

    def cosine(clip_latents: torch.Tensor) -> float:
        return float(
            np.nanmean(metric.embed(likeness.autoencoder.decode(clip_latents)[0]) @ metric.embed(clips[1][:1]).T)
        )

    steering = Steering(likeness, find, person, 0.05)
    steered = moved(steering, latents, [0.8, 0.7, 0.5, 0.3])
    assert steering.moved_toward == {0}
    assert cosine(steered) > cosine(latents) + 0.1

    lost = Steering(likeness, find, person * torch.nan, 0.2)
    assert not lost.is_due(0.0), "a finished clip is not steered"
    assert lost.move(latents, latents, 0.8) is latents, "a gradient that is not finite spoils no clip"
    assert lost.moved_toward == set()


@pytest.mark.parametrize("steps", [7, 12, 50])
def test_a_clip_is_steered_once_per_level_for_any_number_of_steps(likeness, steps) -> None:
    steering = Steering(likeness, lambda picture: (np.empty((0, 5)), np.empty((0, 5, 2))), torch.ones(1, 4), 1)
    moves = 0
    backbone = likeness.autoencoder.with_sampling(steps=steps, frames=1)
    scheduler = backbone.new_scheduler()
    latents = torch.zeros((1, *backbone.latent_shape()))
    backbone.model.set_steps(scheduler, steps)
    for sigma in scheduler.sigmas[1:].tolist():
        if steering.is_due(sigma):
            moves += 1
            assert steering.move(latents, latents, sigma) is latents  # there is no face
    assert moves == len(LEVELS)


def test_each_person_is_steered_toward_their_own_face(likeness, clips) -> None:
    """A clip that shows only one of two people is not steered, because the face cannot be assigned."""
    find_faces = FaceDetector.from_pretrained(resolve("world:identity"), detection_size=128).boxes
    beside = np.concatenate([clips[0], clips[1]], axis=2)
    latents = likeness.autoencoder.encode_video(beside[None])
    reward = IdentityReward.from_pretrained(resolve("world:identity"), detection_size=128)
    people = torch.stack([person_of(reward.embed(clip)) for clip in clips])

    def rewarded(clip_latents: torch.Tensor, person: int, side: slice) -> float:
        picture = likeness.autoencoder.decode(clip_latents)[0][:, :, side]
        return float(np.nanmean(reward.embed(picture) @ people[person].numpy()))

    width = clips.shape[3]
    exchanged = moved(Steering(likeness, find_faces, people.flip(0), 0.2), latents, [0.8, 0.7])
    for person, side in ((1, slice(0, width)), (0, slice(width, None))):
        assert rewarded(exchanged, person, side) > rewarded(latents, person, side) + 0.1
    alone = likeness.autoencoder.encode_video(clips[:1])
    assert Steering(likeness, find_faces, people, 0.2).move(alone, alone, 0.8) is alone
