"""The differentiable face similarity: which latents it decodes, and that its gradient increases it.

`Likeness` decodes video latents around a face and returns the face's cosine to a person's embedding. `look` chooses the
frames for a training step, and `look_through` those for guidance during sampling (steering). All earlier frames must be
decoded too, so a large face that appears late can exceed the limit `FACE_PIXELS`.
"""

from __future__ import annotations

import itertools

import numpy as np
import pytest
import torch

from magicid import recipe
from magicid.compat.likeness import OwnClip
from magicid.models.backbones import load_backbone
from magicid.models.backbones.base import generator
from magicid.models.locations import resolve
from magicid.rewards import FACE_PIXELS
from magicid.rewards.identity import IdentityReward
from magicid.rewards.likeness import FaceSample, Likeness, sample_faces
from magicid.rewards.recogniser import Recogniser
from magicid.world.renderer import render_clips, sample_people


@pytest.fixture(scope="module")
def world() -> tuple[Likeness, OwnClip, np.ndarray]:
    """Return a `Likeness` with the bundled models, a clip of a person walking, and that person's embeddings."""
    settings = recipe.load("face-world")
    faces = IdentityReward.from_pretrained(resolve("world:identity"), detection_size=128)
    autoencoder = load_backbone(settings, parts=("vae",))
    (frames,) = render_clips(sample_people(1, seed=3), [2], [1], [5]).frames
    embeddings, landmarks = faces.largest(frames)
    clip = OwnClip("walks", autoencoder.encode_video(frames[None])[0], {}, landmarks)
    return Likeness(autoencoder, Recogniser(faces.recogniser)), clip, embeddings


def test_look_selects_the_faces_of_one_latent_frame() -> None:
    landmarks = np.full((13, 5, 2), np.nan, np.float32)
    face = np.array([[10, 10], [20, 10], [15, 15], [11, 20], [19, 20]], np.float32)
    landmarks[[0, 6, 8]] = face
    looks = [sample_faces(landmarks, 4, generator(0, "look", number)) for number in range(40)]
    # Frames 5 to 8 belong to latent frame 2.
    assert {(selected.latent, selected.frames) for selected in looks} == {(0, (-1,)), (2, (-3, -1))}
    places = np.concatenate([selected.landmarks for selected in looks])
    assert np.abs(places - face).max() < 5
    assert 0.2 < (places - face).std() < 1  # The landmarks are jittered.
    again = sample_faces(landmarks, 4, generator(0, "look", 7))
    np.testing.assert_array_equal(again.landmarks, looks[7].landmarks)


def test_only_the_first_frames_of_a_close_up_are_decoded(world) -> None:
    """The limit is the number of pixels for which `magicid check` budgets memory."""
    likeness, _, _ = world
    face = np.array([[10, 10], [20, 10], [15, 15], [11, 20], [19, 20]], np.float32)
    for size, latents in ((1, {0, 1, 2}), (10, {0, 1}), (18, {0})):
        landmarks = np.repeat(size * face[None], 9, axis=0)
        assert {likeness.look("clip", landmarks, 0, visit).latent for visit in range(30)} == latents
    landmarks[0] = np.nan
    assert likeness.look("clip", landmarks, 0, 0) is None


def test_no_face_makes_the_decoder_exceed_the_planned_pixels(world, monkeypatch) -> None:
    """This holds for large, late and fast faces, after their random jitter, in training and in steering."""
    likeness, _, _ = world
    face = np.array([[-5, -5], [5, -5], [0, 0], [-4, 5], [4, 5]], np.float32)
    latents = torch.empty(1, 1, 4, 1280 // likeness.spatial, 1280 // likeness.spatial)
    shares = []

    def record_size(window):
        frames = likeness.temporal * (window.shape[2] - 1) + 1
        shares.append(frames * window[0, 0, 0].numel() * likeness.spatial**2 / FACE_PIXELS)
        raise InterruptedError

    monkeypatch.setattr(likeness.autoencoder, "pixels", record_size)
    for seed, (size, first, speed) in enumerate(itertools.product((6, 9, 35), (0, 1, 5), (0, 40))):
        landmarks = np.stack([size * face + 500 + speed * frame for frame in range(9)])
        landmarks[:first] = np.nan
        for faces in (likeness.look("clip", landmarks, seed, 0), likeness.look_through(landmarks, generator(seed))):
            if faces is not None:
                with pytest.raises(InterruptedError):
                    likeness(latents, [faces], torch.ones(1, 128))
    assert 0.95 < max(shares) <= 1


def test_look_through_respects_the_pixel_limit(world) -> None:
    likeness, _, _ = world
    face = np.array([[10, 10], [20, 10], [15, 15], [11, 20], [19, 20]], np.float32)
    for size, frames in ((1, (0, 3, 6, 9, 12)), (10, (0, 3)), (18, (0,))):
        selected = likeness.look_through(np.repeat(size * face[None], 13, axis=0), generator(0, "look"))
        assert (selected.frames, selected.latent) == (frames, -(-frames[-1] // 4))
    assert likeness.look_through(np.full((13, 5, 2), np.nan, np.float32), generator(0, "look")) is None
    late = np.repeat(18 * face[None], 13, axis=0)
    late[:9] = np.nan
    assert likeness.look_through(late, generator(0, "look")) is None


def test_the_face_is_decoded_without_tiles_in_space_or_time(world) -> None:
    """Overlapping tiles would keep 30% more for the backward pass than the plan counts."""
    likeness, clip, embeddings = world
    vae = likeness.autoencoder.pipeline.vae
    latent_frames = []
    latents = clip.latents[None, :, :1].repeat(1, 1, 6, 1, 1)  # longer than a temporal tile
    with vae.decoder.register_forward_pre_hook(lambda module, inputs: latent_frames.append(inputs[0].shape[2])):
        likeness(latents, [FaceSample(5, (-1,), clip.landmarks[:1], generator(0))], torch.from_numpy(embeddings[:1]))
    assert latent_frames == [6]
    assert (vae.use_tiling, vae.use_framewise_decoding) == (True, True)


def test_latents_around_the_face_are_enough(world, monkeypatch) -> None:
    """Compare with decoding the full clip in the usual way."""
    monkeypatch.setattr("magicid.rewards.likeness._augmented", lambda faces, random: faces)
    likeness, clip, embeddings = world
    whole = likeness.autoencoder.pixels(clip.latents[None])[0]
    person = torch.from_numpy(embeddings[0])
    for latent in range(3):
        frames = (0,) if latent == 0 else tuple(range(4 * latent - 3, 4 * latent + 1))
        offsets = tuple(frame - 4 * latent - 1 for frame in frames)
        plain = likeness.recogniser(whole[:, list(frames)].transpose(0, 1), clip.landmarks[list(frames)])
        (cosine,) = likeness(
            clip.latents[None], [FaceSample(latent, offsets, clip.landmarks[list(frames)], None)], person[None]
        )
        assert float(cosine) == pytest.approx(float((plain @ person).mean()), abs=0.02)


def test_the_gradient_raises_the_likeness(world) -> None:
    likeness, clip, embeddings = world
    stranger = torch.randn(len(embeddings[0]), generator=generator(0, "stranger"))
    person = torch.nn.functional.normalize(stranger, dim=0)[None]
    latents = clip.latents[None].clone().requires_grad_()
    cosines = []
    for step in range(6):
        cosine = likeness(latents, [likeness.look(clip.clip_id, clip.landmarks[:5], 0, step)], person)
        (gradient,) = torch.autograd.grad(cosine.sum(), latents)
        latents = (latents + 4 * gradient / gradient.norm()).detach().requires_grad_()
        cosines.append(float(cosine.detach()))
    assert np.mean(cosines[-2:]) > np.mean(cosines[:2]) + 0.1
