"""The identity reward, tested with a detector and a recogniser whose outputs are known.

The reward is the mean cosine between the face embeddings of a clip and those of a person's photos. The detector in
`identity_folder` takes red and green blocks for faces. Its recogniser returns 12 values: each channel's mean in each
quarter of the face.
"""

from __future__ import annotations

import math
import shutil
import threading
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
from insightface.utils import face_align

from magicid.clips.mp4 import inflate_photo
from magicid.errors import RewardError
from magicid.models.locations import resolve
from magicid.rewards.identity import IdentityReward, identity_reward
from tests import real_faces
from tests.rewards.folders import LANDMARKS, identity_folder

NAN = math.nan
pytestmark = pytest.mark.filterwarnings("ignore:.*estimate.*is deprecated:FutureWarning")  # From insightface.


@pytest.fixture(scope="module")
def model(tmp_path_factory) -> IdentityReward:
    folder = identity_folder(tmp_path_factory.mktemp("models") / "identity")
    return IdentityReward.from_pretrained(folder, detection_size=64)


def picture(small=(), large=()) -> np.ndarray:
    """Return a black image with 8 px red and 16 px green faces at (x, y), each with a blue right half."""
    image = np.zeros((64, 64, 3), np.uint8)
    for places, side, channel in ((small, 8, 0), (large, 16, 1)):
        for x, y in places:
            image[y : y + side, x : x + side, channel] = 255
            image[y : y + side, x + side // 2 : x + side, 2] = 255
    return image


def at(x: int, y: int, scale: int = 1) -> np.ndarray:
    """Return the landmarks of a face at (x, y)."""
    return scale * LANDMARKS + np.array([x, y], np.float32)


def expected_embedding(image: np.ndarray, landmarks: np.ndarray) -> np.ndarray:
    """Compute the tiny recogniser's embedding of an RGB image in NumPy."""
    crop = face_align.norm_crop(image, landmark=landmarks, image_size=112).astype(np.float64)
    scaled = (crop - 127.5) / 127.5
    quarters = scaled.reshape(2, 56, 2, 56, 3).mean((1, 3)).transpose(2, 0, 1).ravel()
    return quarters / np.linalg.norm(quarters)


def test_faces_are_located_and_sorted_largest_first(model: IdentityReward) -> None:
    image = picture(small=[(8, 16)], large=[(32, 48)])
    large, small = model.detect(image)
    np.testing.assert_allclose(large.box, [32, 48, 48, 64], atol=1e-3)
    np.testing.assert_allclose(small.box, [8, 16, 16, 24], atol=1e-3)
    np.testing.assert_allclose(small.landmarks, at(8, 16), atol=1e-3)
    np.testing.assert_allclose(large.landmarks, at(32, 48, 2), atol=1e-3)
    assert (small.shorter_side, large.shorter_side) == (pytest.approx(8), pytest.approx(16))
    assert 0.5 < small.score <= 1
    for face in (large, small):
        np.testing.assert_allclose(face.embedding, expected_embedding(image, face.landmarks), atol=0.01)
        assert np.linalg.norm(face.embedding) == pytest.approx(1, abs=1e-6)


def test_pictures_of_other_sizes_are_resized_for_the_detector(model: IdentityReward) -> None:
    (face,) = model.detect(picture(small=[(8, 16)]).repeat(2, 0).repeat(2, 1))
    np.testing.assert_allclose(face.box, [16, 32, 32, 48], atol=1e-3)
    assert model.detect(np.zeros((20, 30, 3), np.uint8)) == []


def test_embed_takes_the_largest_face_and_leaves_nan_without_one(model: IdentityReward) -> None:
    frames = np.stack([picture(small=[(8, 16)], large=[(32, 48)]), picture(), picture(small=[(40, 8)])])
    rows = model.embed(frames)
    assert rows.dtype == np.float32
    assert rows.shape == (3, 12)
    np.testing.assert_allclose(rows[0], expected_embedding(frames[0], at(32, 48, 2)), atol=0.01)
    assert np.isnan(rows[1]).all()
    np.testing.assert_allclose(rows[2], expected_embedding(frames[2], at(40, 8)), atol=0.01)
    assert np.isnan(model.embed(frames[1:2])).all()
    _, landmarks = model.largest(frames)
    np.testing.assert_allclose(landmarks[[0, 2]], [at(32, 48, 2), at(40, 8)], atol=1e-3)
    assert np.isnan(landmarks[1]).all()
    # The channel order is RGB: the small face is red, so its first four values are high.
    assert rows[2, :4].mean() > rows[2, 4:8].mean()


def test_a_face_that_fills_the_picture_is_found_in_photos_and_clips_alike() -> None:
    class Detector:
        """A fake detector that misses faces above 300 px, as SCRFD does."""

        input_size = (640, 640)
        static_input_size = None

        def detect(self, image: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            side = int(image.any((1, 2)).sum())
            if not 0 < side <= 300:
                return np.empty((0, 5)), np.empty((0, 5, 2))
            return np.array([[0, 0, side, side, 0.9]]), LANDMARKS[None] / 8 * side

    class Recogniser:
        input_size = (112, 112)
        input_shape = (None,)
        output_shape = (1, 4)

        def get_feat(self, crops: list[np.ndarray]) -> np.ndarray:
            return np.ones((len(crops), 4))

    model = IdentityReward(Detector(), Recogniser())
    portrait = np.full((480, 480, 3), 99, np.uint8)
    (face,) = model.detect(portrait)
    np.testing.assert_allclose(model.embed(portrait[None]), face.embedding[None])


def test_a_recogniser_with_batch_size_one_gives_the_same_embeddings(model: IdentityReward, tmp_path) -> None:
    single = IdentityReward.from_pretrained(identity_folder(tmp_path / "one", batch=1), detection_size=64)
    frames = np.stack([picture(small=[(8, 16)]), picture(large=[(16, 16)])])
    np.testing.assert_allclose(single.embed(frames), model.embed(frames), atol=1e-6)


def test_loading_and_running_print_nothing(model: IdentityReward, tmp_path, capsys, recwarn) -> None:
    IdentityReward.from_pretrained(identity_folder(tmp_path / "quiet"), detection_size=64).detect(picture([(8, 8)]))
    assert capsys.readouterr() == ("", "")
    assert list(recwarn) == []


@pytest.mark.parametrize("missing", ["detector.onnx", "recognizer.onnx", None])
def test_an_incomplete_folder_is_rejected(tmp_path, missing) -> None:
    folder = tmp_path / "identity"
    if missing:
        (identity_folder(folder) / missing).unlink()
    with pytest.raises(RewardError, match=str(folder)):
        IdentityReward.from_pretrained(folder)


def test_a_corrupt_model_is_rejected(tmp_path) -> None:
    folder = identity_folder(tmp_path / "identity")
    (folder / "recognizer.onnx").write_bytes(b"not a model")
    with pytest.raises(RewardError, match="not an insightface folder"):
        IdentityReward.from_pretrained(folder)


def test_a_zero_embedding_is_an_error_not_a_number(tmp_path) -> None:
    broken = IdentityReward.from_pretrained(identity_folder(tmp_path / "zero", scale=0.0), detection_size=64)
    with pytest.raises(RewardError, match="non-finite or zero"):
        broken.embed(picture(small=[(8, 8)])[None])


@pytest.mark.parametrize("frames", [np.zeros((2, 8, 8, 3), np.float32), np.zeros((8, 8, 3), np.uint8)])
def test_frames_of_the_wrong_shape_or_dtype_are_rejected(model: IdentityReward, frames) -> None:
    with pytest.raises(RewardError, match="uint8 RGB"):
        model.embed(frames)


def test_identity_reward_is_the_mean_cosine_over_frames_with_a_face_and_references() -> None:
    frames = np.array([[1, 0], [NAN, NAN], [0.6, 0.8]])
    assert identity_reward(frames, np.array([[1.0, 0], [0, 1]])) == pytest.approx((1 + 0 + 0.6 + 0.8) / 4)
    assert identity_reward(frames[1:2], np.array([[1.0, 0]])) is None
    assert identity_reward(np.array([[-1.0, 0]]), np.array([[1.0, 0]])) == -1


@pytest.mark.parametrize("references", [np.zeros((0, 2)), np.array([[NAN, 1]]), np.ones((1, 3))])
def test_unusable_references_are_rejected(references) -> None:
    with pytest.raises(RewardError, match="reference"):
        identity_reward(np.array([[1.0, 0]]), references)


def test_a_pack_one_folder_deeper_is_read(tmp_path) -> None:
    identity_folder(tmp_path / "antelopev2" / "antelopev2")
    assert IdentityReward.from_pretrained(tmp_path / "antelopev2", detection_size=64).dimension == 12


def test_the_cpu_fallback_is_logged_once(tmp_path, caplog) -> None:
    if "CUDAExecutionProvider" in onnxruntime.get_available_providers():
        pytest.skip("this onnxruntime has CUDA")
    folder = identity_folder(tmp_path / "faces")
    for _ in range(2):
        IdentityReward.from_pretrained(folder, detection_size=64, device="cuda")
    assert caplog.text.count("faces are scored on the CPU") == 1


def test_frames_are_rated_at_the_same_time_with_the_same_results(tmp_path, monkeypatch):
    folder = real_faces.identity_folder(tmp_path / "sface")
    one, two = (IdentityReward.from_pretrained(folder, threads=1, parallel_frames=count) for count in (1, 2))
    frames = np.concatenate([inflate_photo(real_faces.photo(name), 1, 480, 832) for name in ("a1", "b1")])
    expected = one.embed(frames)
    both_running = threading.Barrier(2)
    run = onnxruntime.InferenceSession.run

    def run_together(*arguments):
        both_running.wait(60)
        return run(*arguments)

    monkeypatch.setattr(onnxruntime.InferenceSession, "run", run_together)
    assert np.array_equal(two.embed(frames), expected)


def test_the_models_load_from_a_path_with_brackets(tmp_path) -> None:
    folder = shutil.copytree(resolve("world:identity"), tmp_path / "My Projects [2027]")
    reward = IdentityReward.from_pretrained(folder)
    assert Path(reward.recogniser.model_file).resolve().parent == folder
