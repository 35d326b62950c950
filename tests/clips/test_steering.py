"""A clip that is steered toward its people while it is made."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from magicid import recipe
from magicid.backbones import load_backbone
from magicid.clips.steering import LEVELS, Steering
from magicid.models.face_detector import FaceDetector
from magicid.models.locations import resolve
from magicid.rewards.identity import IdentityReward
from magicid.rewards.likeness import Likeness, person_of
from magicid.rewards.recogniser import Recogniser
from magicid.world.renderer import render_clips, sample_people


@pytest.fixture(scope="module")
def likeness() -> Likeness:
    faces = IdentityReward.from_pretrained(resolve("world:identity"))
    return Likeness(load_backbone(recipe.load("face-world"), parts=("vae",)), Recogniser(faces.recogniser))


@pytest.fixture(scope="module")
def clips() -> np.ndarray:
    """Two people who do the same, uint8 (2, F, H, W, 3)."""
    return render_clips(sample_people(2, seed=3), [2, 2], [1, 1], [5, 5]).frames


def moved(steering: Steering, latents: torch.Tensor, levels: list[float]) -> torch.Tensor:
    """A clip that its model predicts as it is, at each of these levels."""
    clean = latents
    for sigma in levels:
        if steering.is_due(sigma):
            clean = clean + (steering.move(latents, clean, sigma) - latents) / (1 - sigma)
    return clean


def test_another_recogniser_sees_more_of_the_person(likeness, clips) -> None:
    find = FaceDetector.from_pretrained(resolve("world:identity"), detection_size=128).boxes
    reward, metric = (
        IdentityReward.from_pretrained(resolve(name), detection_size=128)
        for name in ("world:identity", "world:identity_metric")
    )
    with torch.inference_mode():  # as callers may that train nothing
        person = person_of(reward.embed(clips[1][:5]))[None]
    latents = likeness.autoencoder.encode_video(clips[:1])

    def cosine(made: torch.Tensor) -> float:
        return float(np.nanmean(metric.embed(likeness.autoencoder.decode(made)[0]) @ metric.embed(clips[1][:1]).T))

    steering = Steering(likeness, find, person, 0.05)
    steered = moved(steering, latents, [0.8, 0.7, 0.5, 0.3])
    assert steering.moved_toward == {0}
    assert cosine(steered) > cosine(latents) + 0.1

    lost = Steering(likeness, find, person * torch.nan, 0.2)
    assert not lost.is_due(0.0), "it is done"
    assert lost.move(latents, latents, 0.8) is latents, "a gradient that is not finite spoils no clip"
    assert lost.moved_toward == set()


@pytest.mark.parametrize("steps", [7, 12, 50])
def test_a_clip_moves_once_below_each_level_however_many_steps_it_has(likeness, steps) -> None:
    steering, moves = (
        Steering(likeness, lambda picture: (np.empty((0, 5)), np.empty((0, 5, 2))), torch.ones(1, 4), 1),
        0,
    )
    backbone = likeness.autoencoder.with_sampling(steps=steps)
    scheduler, latents = backbone.new_scheduler(), torch.zeros((1, *backbone.latent_shape()))
    backbone.model.set_steps(scheduler, steps)
    for sigma in scheduler.sigmas[1:].tolist():
        if steering.is_due(sigma):
            moves += 1
            assert steering.move(latents, latents, sigma) is latents  # there is no face
    assert moves == len(LEVELS)


def test_each_of_several_people_moves_toward_themselves(likeness, clips) -> None:
    """Where only one of two is seen, nobody can tell who it is."""
    found = FaceDetector.from_pretrained(resolve("world:identity"), detection_size=128).boxes
    beside = np.concatenate([clips[0], clips[1]], axis=2)
    latents = likeness.autoencoder.encode_video(beside[None])
    reward = IdentityReward.from_pretrained(resolve("world:identity"), detection_size=128)
    people = torch.stack([person_of(reward.embed(clip[:5])) for clip in clips])

    def rewarded(made: torch.Tensor, person: int, side: slice) -> float:
        picture = likeness.autoencoder.decode(made)[0][:, :, side]
        return float(np.nanmean(reward.embed(picture) @ people[person].numpy()))

    width = clips.shape[3]
    exchanged = moved(Steering(likeness, found, people.flip(0), 0.2), latents, [0.8, 0.7, 0.5, 0.3])
    for person, side in ((1, slice(0, width)), (0, slice(width, None))):
        assert rewarded(exchanged, person, side) > rewarded(latents, person, side) + 0.1
    alone = likeness.autoencoder.encode_video(clips[:1])
    assert Steering(likeness, found, people, 0.2).move(alone, alone, 0.8) is alone
