"""The velocity that the demo's transformer learns for a guidance scale, with a teacher whose answers are known."""

from types import SimpleNamespace

import pytest
import torch

from magicid.world.training import video
from magicid.world.training.demo_batches import Batch
from magicid.world.training.demo_transformer import guided_velocity

NOISY = 2.0
CAPTION = 3  # The empty caption is row 0.


def teacher_velocity(noisy, sigma, caption):
    return 0.5 * noisy + 7 * sigma + caption


@pytest.fixture
def target(monkeypatch):
    """Return a function that gives the learned velocity of each frame of one clip."""

    def velocity(_teacher, noisy, sigma, text, guidance):
        assert (guidance == 1).all(), "the teacher has learned no other scale"
        return teacher_velocity(noisy, sigma.view(-1, 1, 1, 1, 1), text.view(-1, 1, 1, 1, 1))

    def compute(sigma, guidance, frames=2):
        noisy = torch.full((1, 1, frames, 1, 1), NOISY)
        unused = torch.empty(0)
        batch = Batch(noisy, unused, torch.ones_like(noisy), torch.tensor([sigma]), torch.tensor([CAPTION]), unused)
        captions = SimpleNamespace(embeddings=torch.arange(CAPTION + 1.0))
        return guided_velocity(None, batch, captions, torch.tensor([guidance])).flatten().tolist()

    monkeypatch.setattr(video, "velocity", velocity)
    return compute


@pytest.mark.parametrize("sigma", [0.3, 0.87, 0.95])
def test_without_guidance_the_target_is_the_teachers_velocity(target, sigma):
    assert target(sigma, 1.0) == pytest.approx([teacher_velocity(NOISY, sigma, CAPTION)] * 2, rel=1e-5)


def test_high_noise_gets_classifier_free_guidance(target):
    conditional, unconditional = (teacher_velocity(NOISY, 0.95, caption) for caption in (CAPTION, 0))
    assert target(0.95, 2.5) == pytest.approx([unconditional + 2.5 * (conditional - unconditional)] * 2, rel=1e-5)


@pytest.mark.parametrize(("sigma", "overestimate", "guidance_weight"), [(0.6, 0.9, 0), (0.845, 0.675, 0.5)])
def test_lower_noise_blends_into_an_overestimate_of_the_noise(target, sigma, overestimate, guidance_weight):
    """At the scale 3, the full overestimate is 0.9. The level 0.845 is three quarters of the way through the blend."""
    total = (1 - sigma) + (1 + overestimate) * sigma
    scaled_noisy = NOISY / total
    assumed_sigma = (1 + overestimate) * sigma / total
    velocity = teacher_velocity(scaled_noisy, assumed_sigma, CAPTION) + guidance_weight * CAPTION
    clean = scaled_noisy - assumed_sigma * velocity
    assert target(sigma, 3.0) == pytest.approx([(NOISY - clean) / sigma] * 2, rel=1e-4)


def test_a_single_frame_gets_no_overestimate(target):
    assert target(0.6, 3.0, frames=1) == pytest.approx([teacher_velocity(NOISY, 0.6, CAPTION)], rel=1e-5)
