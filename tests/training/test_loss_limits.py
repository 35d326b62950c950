"""Where each loss of preference training (HPO) applies, what the plan counts for it, and which defaults it has."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tiny_backbone import MemoryPairs, WithRewardPair, followed, hpo_settings
from tiny_objective import GUIDED, prepared

from magicid.errors import TrainingError
from magicid.schema import FaceClip
from magicid.training.hpo import optimize, rate_factor
from magicid.training.loop import Progress
from magicid.training.losses.face_identity import FaceIdentityLoss
from magicid.training.losses.face_loss import noise_with_faces
from magicid.training.losses.head_colour import HeadColourLoss
from magicid.training.losses.interface import ClipBatch, Prediction
from magicid.training.losses.preference import PreferenceLoss
from magicid.training.losses.reference import ReferenceLoss, fast_clip_factors
from magicid.training.losses.reward_preference import RewardPreferenceLoss
from magicid.training.objective import RoundData, build_objective
from magicid.training.own_clips import OwnClip, landmarks_of
from magicid.training.pairs import PairOrder, Visit, first_frames, visits_of_step


@pytest.mark.parametrize(
    ("noise_range", "max_noise", "usable"),
    [
        ((0.3, 0.9), 0.7, (0.3, 0.7)),
        ((0.3, 0.6), 0.7, (0.3, 0.6)),
        ((0.59, 1.0), 0.7, (0.59, 0.7)),
        ((0.0, 1.0), 0.1, None),
        ((0.65, 1.0), 0.7, None),
        ((0.875, 1.0), 0.7, None),
    ],
)
def test_a_face_loss_needs_more_than_a_tenth_of_the_noise_levels(noise_range, max_noise, usable):
    assert noise_with_faces(noise_range, max_noise) == usable


def test_clips_without_a_decodable_face_are_counted_in_a_warning_and_cannot_be_trained(caplog):
    scorer = SimpleNamespace(look=lambda name, *_: 0 if name < "f" else None)
    loss = FaceIdentityLoss(1.0, scorer, None)
    clips = {name: OwnClip(name, None, {}, None) for name in "abcdefghijk"}
    assert list(loss.usable_clips(clips)) == list("abcde")
    assert "skips 6 of 11 clips" in caplog.text
    with pytest.raises(TrainingError, match="clip f has no face"):
        loss(ClipBatch([clips["f"]], [Visit("f", 0)], None, None), Prediction(None, None, {}))


@pytest.mark.parametrize(
    ("loss", "changes", "passes", "experts"),
    [
        (FaceIdentityLoss, {}, set(), 1),
        (HeadColourLoss, {}, set(), 1),
        (ReferenceLoss, {}, {"reference"}, 0),
        (ReferenceLoss, {"motion_guidance": 2}, {"reference", "base"}, 3),
        (ReferenceLoss, {"motion_guidance": 2, "prompt_contrast": 0.4}, {"reference", "base", "neutral"}, 3),
    ],
)
def test_the_plan_gets_the_frozen_passes_and_the_experts_of_each_loss(loss, changes, passes, experts):
    settings = hpo_settings(**changes)
    assert (loss.planned_passes(settings), loss.planned_experts(settings, 3)) == (passes, experts)


def test_a_loss_without_weight_does_not_hide_the_later_ones():
    _, objective, _ = prepared(**GUIDED)
    face, reference = objective.clip_losses.losses
    losses = replace(objective.clip_losses, losses=[replace(face, weight=0), reference])
    assert losses.select_applicable().losses == [reference]


@pytest.mark.parametrize(
    ("changes", "has_clips", "hashed"),
    [
        (GUIDED, True, ["followed", "hold"]),
        (GUIDED, False, []),
        ({"likeness": 1}, True, ["followed"]),
        ({"motion_guidance": 2}, True, ["hold"]),
        ({}, True, []),
    ],
)
def test_a_checkpoint_depends_only_on_the_clips_of_the_losses_in_use(changes, has_clips, hashed):
    context, _, _ = prepared(**changes)
    face = followed()
    data = RoundData(MemoryPairs(), face.clips if has_clips else {}, 4, lambda: (face.likeness, face.person), 1.5)
    assert list(build_objective(context, data).hashed_inputs) == hashed


@pytest.mark.parametrize(
    ("factor", "is_saturated", "may_be_flat"),
    [(0.4, 0, False), (1e-3, 0, False), (0.99e-3, 1, False), (1e-12, 1, False), (0.99e-12, 1, True)],
)
def test_pairs_count_as_saturated_long_before_their_gradient_may_vanish(factor, is_saturated, may_be_flat):
    pairs = PreferenceLoss(None, None)
    assert pairs.derived_metrics({"gradient_factor": factor}) == {"saturated": is_saturated}
    assert pairs.may_be_flat({"gradient_factor": factor}) is may_be_flat
    means = {"gradient_factor": 0.5, "reward_gradient_factor": factor, "reward_loss": 0.1, "reward_accuracy": 1}
    assert RewardPreferenceLoss(None, None).may_be_flat(means) is may_be_flat


def test_the_error_level_is_the_references_mean_on_whole_batches_of_at_least_32_winners():
    context, _, _ = prepared(batch_size=31, noise_draws=99)
    pairs = MemoryPairs()
    progress = Progress(context.engine, None, context.trainer, 0, "")
    level = PreferenceLoss(pairs, PairOrder(pairs.kinds, 31, 1, 0)).mean_reference_error(context, progress)
    winners = [winner for winner, _ in progress.reference_errors.values()]
    assert (len(winners), level) == (62, pytest.approx(np.mean(winners)))


def test_a_reward_pair_never_repeats_its_noise():
    context, _, _ = prepared(steps=2, batch_size=5, noise_draws=1, reward_every=1)
    pairs = WithRewardPair(static=0, dynamic=0)
    progress = Progress(context.engine, None, context.trainer, 0, "")
    for step in range(2):
        RewardPreferenceLoss(pairs, PairOrder(pairs.kinds, 5, 1, 0)).accumulate(context, progress, step)
    assert list(progress.reference_errors) == [f"own/{draw}" for draw in range(10)]


def test_the_logged_errors_are_means_over_the_batch_of_winners_and_of_losers():
    context, objective, reference = prepared(steps=1, batch_size=5)
    (row,) = optimize(context, objective, reference).history
    progress = Progress(context.engine, None, context.trainer, 0, "")
    PreferenceLoss(objective.pairs, PairOrder(objective.pairs.kinds, 5, 1, 0)).accumulate(context, progress, 0)
    errors = np.mean(list(progress.reference_errors.values()), axis=0)
    assert [row["reference_winner"], row["reference_loser"]] == pytest.approx(errors, rel=1e-5)


def test_the_learning_rate_falls_linearly_over_the_last_steps():
    settings = hpo_settings(steps=10, decay=0.45)
    assert [rate_factor(settings, step) for step in (0, 5, 6, 9)] == pytest.approx([1, 1, 4 / 4.5, 1 / 4.5])


def test_a_fast_clip_is_spared_by_the_ratio_of_its_variance_over_time():
    def clip(*later_frames):
        return OwnClip("", torch.tensor([9.0, *later_frames]).view(1, -1, 1, 1).expand(2, -1, 3, 3), {}, None)

    clips = {"slow": clip(1, 2, 3), "typical": clip(1, 4, 7), "fast": clip(2, 7, 12), "short": clip(5)}
    assert fast_clip_factors(clips, 0.7) == pytest.approx({"fast": (9 / 25) ** 0.7})


@pytest.mark.parametrize(("frames", "frame_step", "kept"), [(1, 4, 1), (4, 4, 1), (5, 4, 2), (13, 4, 4), (17, 8, 3)])
def test_the_first_frame_has_its_own_latent_frame(frames, frame_step, kept):
    assert first_frames(torch.zeros(2, 9, 1, 1), frames, frame_step).shape == (2, kept, 1, 1)


def test_the_batches_of_clips_follow_each_other_without_a_gap():
    whole = visits_of_step("abcde", 12, 7, 0)
    assert [visit for step in range(4) for visit in visits_of_step("abcde", 3, 7, step)] == whole
    assert [visit.number for visit in whole] == [0] * 5 + [1] * 5 + [2] * 2


def test_a_frame_without_a_face_has_no_landmarks():
    landmarks = landmarks_of(FaceClip("clip", "", "", [None, list(range(10)), None]))
    assert np.isnan(landmarks[[0, 2]]).all()
    assert landmarks[1].tolist() == [[0, 1], [2, 3], [4, 5], [6, 7], [8, 9]]
