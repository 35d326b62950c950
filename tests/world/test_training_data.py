"""Tests the reward networks' training data: degraded images, detection targets, face crops, questions and ratings.

The data is rendered from cartoon faces. It trains a face detector (`detector`), a face recogniser (`identity`), an
optical-flow network, and a model that rates from 1 to 10 how well a clip shows a prompt's action and place (`prompt`).
"""

from __future__ import annotations

import numpy as np

from magicid.rewards.semantics import RATING_QUESTION
from magicid.world.language import parse
from magicid.world.prompt_model import make_tokenizer
from magicid.world.training import detector, identity, prompt, prompt_examples
from magicid.world.training.clip_pool import clip_pool
from magicid.world.training.degradation import degrade, fold_frames, unfold_frames
from magicid.world.training.face_pool import face_images, picture_pool
from magicid.world.training.motion import raft_input, training_pairs


def test_degradation_is_seeded_and_amount_zero_changes_nothing() -> None:
    clips = np.random.default_rng(0).integers(0, 256, (3, 5, 48, 48, 3), dtype=np.uint8)
    folded = fold_frames(clips)
    assert folded.shape == (3, 48, 48, 15)
    np.testing.assert_array_equal(unfold_frames(folded), clips)
    np.testing.assert_array_equal(degrade(folded, np.random.default_rng(1), amount=0.0), folded)
    first, second = (degrade(folded, np.random.default_rng(2)) for _ in range(2))
    np.testing.assert_array_equal(first, second)
    assert (first != folded).mean() > 0.3


def test_detection_targets_point_at_the_face() -> None:
    """Decoding the targets of any positive anchor recovers the face's box and keypoints."""
    points = [[50, 55], [75, 55], [62, 65], [53, 80], [72, 80]]
    face = np.array([[40, 35], [85, 95], *points], dtype=np.float32)
    labels, sides, offsets = detector.make_targets([face[None]], 1)
    rows = np.flatnonzero(labels[0].numpy() == 1)
    assert len(rows) >= 1
    for row in rows:
        anchor = np.array([row % 8, row // 8]) * 16
        box = sides[0, row].numpy() * 16
        np.testing.assert_allclose([*(anchor - box[:2]), *(anchor + box[2:])], [40, 35, 85, 95], atol=1e-4)
        np.testing.assert_allclose(offsets[0, row].numpy().reshape(5, 2) * 16 + anchor, points, atol=1e-4)
    assert (detector.make_targets([face[None]], 0)[0] == 1).sum() == 0  # The face is too large for stride 8.


def test_canvas_moves_points_with_the_picture() -> None:
    image = np.zeros((48, 48, 3), dtype=np.uint8)
    image[20:23, 30:33] = 255
    rng = np.random.default_rng(5)
    compared = 0
    for _ in range(12):
        canvas, moved = detector.place_on_canvas(image, np.array([[31, 21]], np.float32), image * 0, rng)
        bright = canvas[..., 0].astype(float)
        if bright.sum() and (moved > 12).all() and (moved < 116).all():
            rows, columns = np.indices(bright.shape)
            centre = np.array([(columns * bright).sum(), (rows * bright).sum()]) / bright.sum()
            np.testing.assert_allclose(centre, moved[0], atol=0.6)
            compared += 1
    assert compared >= 6, "at least half of the draws must keep the point away from the edges"


def test_face_datasets_depend_on_the_seed_and_label_each_person() -> None:
    reference, again, other = (picture_pool(4, seed) for seed in (3, 3, 4))
    np.testing.assert_array_equal(reference.kinds["two_faces"][0][1], again.kinds["two_faces"][0][1])
    assert (reference.kinds["one_face"][0][0] != other.kinds["one_face"][0][0]).any()
    assert [len(f) for f in reference.kinds["two_faces"][1]] == [2, 2]
    pool = face_images(3, 5, clips=2, frames_per_clip=3, photos=2)
    assert pool.frames.people.tolist() == [0] * 6 + [1] * 6 + [2] * 6
    assert pool.photos.people.tolist() == [0, 0, 1, 1, 2, 2]
    eyes = pool.photos.landmarks[:, 1, 0] - pool.photos.landmarks[:, 0, 0]
    assert (eyes > 8).all()


def test_aligned_crops_put_the_eyes_on_the_template() -> None:
    image = np.zeros((48, 48, 3), dtype=np.uint8)
    landmarks = identity.arcface_dst[None] * (30 / 112) + 8
    image[
        int(landmarks[0, 0, 1]) - 1 : int(landmarks[0, 0, 1]) + 2,
        int(landmarks[0, 0, 0]) - 1 : int(landmarks[0, 0, 0]) + 2,
    ] = 255
    crop = (identity.aligned_crops([image], landmarks.astype(np.float32))[0, 0].numpy() + 1) / 2
    rows, columns = np.indices(crop.shape)
    centre = [(columns * crop).sum() / crop.sum(), (rows * crop).sum() / crop.sum()]
    np.testing.assert_allclose(centre, identity.arcface_dst[0], atol=4.0)


def test_threshold_and_verification() -> None:
    same = np.array([0.9, 0.8, 0.7, 0.3], np.float32)
    different = np.array([0.1, 0.2, 0.4, 0.5], np.float32)
    threshold = identity.best_threshold(same, different)
    assert 0.5 <= threshold < 0.7
    assert identity.verification(same, different, threshold) == 0.875


def test_area_under_curve() -> None:
    assert prompt.area_under_curve(np.array([3.0, 2.0]), np.array([1.0, 2.0])) == 0.875


def test_flow_pairs_are_scaled_with_the_frames() -> None:
    pool = clip_pool(6, 9, with_flow=True)
    pool.flow[:] = (3.0, -1.5)  # in frames of 48 pixels
    first, second, flow, weight = training_pairs(pool, 4, np.random.default_rng(3))
    assert first.shape == second.shape == (4, 3, 128, 128)
    assert flow.shape == (4, 2, 128, 128)
    assert 0 < float(weight.mean()) <= 1
    vectors = {tuple(vector) for vector in flow.mean(dim=(2, 3)).round(decimals=3).tolist()}
    assert vectors - {(0, 0)} == {(8, -4)}  # Some pairs repeat a frame, and have no flow.
    assert raft_input(np.zeros((2, 160, 200, 3), np.uint8)).shape == (2, 3, 160, 200)


def test_target_answers_match_their_questions() -> None:
    pool = clip_pool(24, 11)
    examples = prompt_examples.draw_examples(pool, 24, np.random.default_rng(1))
    for texts, answers, action, place in zip(examples.texts, examples.answers, examples.actions, examples.places):
        assert texts[0].startswith(RATING_QUESTION.split("{")[0])
        for text, answer in zip(texts, answers):
            if text == prompt_examples.DESCRIBE:
                assert parse(answer) == ((int(action) if action >= 0 else None), int(place))
                continue
            asked = parse(text.split('"')[1])
            if asked == (int(action), int(place)):
                assert answer in ("10", "7")
            elif action >= 0 and asked[0] not in (None, int(action)) and asked[1] != int(place):
                assert answer == "1"


def test_tokenizer_keeps_words_whole_and_digits_apart() -> None:
    tokenizer = make_tokenizer(RATING_QUESTION)
    assert tokenizer.tokenize("10") == ["1", "0"]
    assert tokenizer.tokenize(" a woman who nods in the kitchen") == [
        "Ġa",
        "Ġwoman",
        "Ġwho",
        "Ġnods",
        "Ġin",
        "Ġthe",
        "Ġkitchen",
    ]
    assert tokenizer.decode(tokenizer("Zürich, 雪!")["input_ids"]) == "Zürich, 雪!"
