"""Tests for the metrics, on clips with known motion, faces and labels."""

from __future__ import annotations

import dataclasses
import math

import numpy as np
import pytest
import torch

from magicid import recipe, schema
from magicid.errors import BackboneError, GpuMemoryError, RewardError
from magicid.evaluation.metrics import COLUMNS, Metrics, Sample
from magicid.evaluation.metrics.actions import ActionMetrics
from magicid.evaluation.metrics.clip import ClassifierEmbedder, ClipEmbedder, EmbeddingMetrics
from magicid.evaluation.metrics.faces import FaceMetrics
from magicid.evaluation.metrics.motion import (
    MotionMetrics,
)
from magicid.evaluation.metrics.pose import PoseMetrics, head_motion_columns, landmark_pose
from magicid.evaluation.metrics.video import I3DEmbedder, VideoMetrics, frechet_distance
from magicid.models.inspection.loaders import check_model
from magicid.rewards.identity import Face
from magicid.world.classifier import ActionPlaceClassifier
from magicid.world.head_motion import LENGTHS, head_motion
from magicid.world.language import caption
from tests.evaluation.moving_texture import moving_texture
from tests.rewards.folders import identity_folder, motion_folder


class KnownFaces:
    """A fake recogniser. The first pixel's red value is the embedding's angle in degrees, and 255 means no face."""

    def embed(self, frames):
        degrees = frames[:, 0, 0, 0].astype(np.float32)
        rows = np.stack([np.cos(np.radians(degrees)), np.sin(np.radians(degrees))], 1)
        rows[degrees == 255] = np.nan
        return rows.astype(np.float32)

    def largest(self, frames):
        return self.embed(frames), np.tile(np.eye(5, 2), (len(frames), 1, 1))

    def detect_all(self, frames, limit):
        return [[] if np.isnan(row).any() else [Face(np.ones(4), np.eye(5, 2), 1.0, row)] for row in self.embed(frames)]


class KnownClassifier:
    """A fake classifier that predicts P(action 2) = 0.5 and P(place 3) = 0.4 for every clip."""

    def predict(self, frames_BFHWC):
        assert frames_BFHWC.ndim == 5
        actions = np.full((len(frames_BFHWC), 8), 0.5 / 7)
        places = np.full((len(frames_BFHWC), 8), 0.6 / 7)
        actions[:, 2] = 0.5
        places[:, 3] = 0.4
        return actions, places


class KnownEmbedder:
    """A fake embedder. The first pixel's red value is the image's angle in degrees, and prompts are at 0 degrees."""

    def images(self, images):
        degrees = np.radians([float(image[0, 0, 0]) for image in images])
        return np.stack([np.cos(degrees), np.sin(degrees)], 1)

    def text(self, prompt):
        return np.array([1.0, 0.0])


def angles(*degrees: int) -> np.ndarray:
    """Return a clip with one frame per angle, which `KnownFaces` and `KnownEmbedder` turn into a unit vector."""
    frames = np.zeros((len(degrees), 128, 128, 3), np.uint8)
    frames[:, 0, 0, 0] = degrees
    return frames


REFERENCES = np.array([[1, 0], [0, 1]], np.float32)


def faces(**options) -> FaceMetrics:
    return FaceMetrics(KnownFaces(), **options)  # type: ignore[arg-type]


# ---- head pose ------------------------------------------------------------------------------------------------------


def test_head_motion_is_the_path_per_second() -> None:
    poses = np.zeros((9, 6))
    poses[:, 0] = 0.1 * np.arange(9)  # The head moves right by 0.1 half head heights per frame.
    assert head_motion(poses, 8) == pytest.approx(0.8)
    poses[:, 2] = 0.2 * np.arange(9)  # and the head turns
    assert head_motion(poses, 8) == pytest.approx(8 * math.hypot(0.1, 0.2 * LENGTHS[2]))


def test_jitter_does_not_count_as_head_motion() -> None:
    poses = np.zeros((13, 6))
    poses[::2, 1] = 0.3
    assert head_motion(poses, 8) == pytest.approx(0)


def test_missing_poses_are_interpolated_unless_most_are_missing() -> None:
    poses = np.zeros((9, 6))
    poses[:, 0] = 0.1 * np.arange(9)
    poses[3:5] = np.nan
    assert head_motion_columns(poses, 8)["head_motion"] == pytest.approx(0.8)
    poses[1:7] = np.nan
    assert "seen in 3 of 9 frames" in head_motion_columns(poses, 8)["error"]
    assert "error" in head_motion_columns(np.zeros((4, 6)), 8)


def test_poses_are_estimated_on_subsampled_frames() -> None:
    class Estimator:
        def poses(self, frames):
            rows = np.zeros((*frames.shape[:2], 6), np.float32)
            rows[..., 0] = 0.01 * frames[:, :, 0, 0, 0]
            return rows

    frames = angles(*range(0, 60, 2))  # 30 frames, 0.02 each
    slow, fast = PoseMetrics(Estimator()).measure([Sample(frames, 8), Sample(frames, 24)])  # type: ignore[arg-type]
    assert slow["head_motion"] == pytest.approx(0.02 * 8, rel=1e-4)
    assert fast["head_motion"] == pytest.approx(0.02 * 24, rel=1e-4)


def test_landmarks_give_a_pose() -> None:
    face = np.float64([[-20, -20], [20, -20], [0, 0], [-15, 20], [15, 20]])
    straight = landmark_pose(face + 100)
    assert straight[:2] == pytest.approx([100, 100])
    assert straight[2] == pytest.approx(0, abs=1e-9)
    assert math.exp(straight[5]) == pytest.approx(60)
    turned = face.copy()
    turned[2, 0] = 8
    assert landmark_pose(turned)[2] > 0.3
    c = math.cos(0.3)
    s = math.sin(0.3)
    tilted = landmark_pose(face @ np.array([[c, s], [-s, c]]))
    assert tilted[4] == pytest.approx(0.3)
    assert tilted[2] == pytest.approx(0, abs=1e-9)


# ---- faces ----------------------------------------------------------------------------------------------------------


# The definition "frame" skips frames without a face, whereas "person" counts them as 0 here.
@pytest.mark.parametrize(("definition", "face_sim"), [("frame", 0.5), ("person", 0.25)])
def test_face_metrics_match_known_values(definition, face_sim) -> None:
    (row,) = faces(definition=definition).measure([Sample(angles(0, 90, 255, 255), 8, "", REFERENCES)])
    assert row["face_sim"] == pytest.approx(face_sim, abs=1e-6)
    assert row["face_sim_missing0"] == pytest.approx(0.25, abs=1e-6)
    assert row["face_detect_rate"] == 0.5


@pytest.mark.parametrize("definition", ["frame", "person"])
@pytest.mark.parametrize(("ending", "likeness"), [((60, 60), 0.5), ((0, 255), 0.5), ((255, 255), 0)])
def test_a_late_loss_of_likeness_shows_in_the_last_third(definition, ending, likeness) -> None:
    (row,) = faces(definition=definition).measure([Sample(angles(0, 0, 0, 0, *ending), 8, "", REFERENCES[:1])])
    assert (row["face_sim_first_third"], row["face_sim_last_third"]) == pytest.approx((1, likeness), abs=1e-6)


def test_face_consistency_drops_when_the_face_changes() -> None:
    clips = [angles(0, 0, 90, 255), angles(60, 60), angles(60, 255)]
    rows = faces().measure([Sample(clip, 8, "", REFERENCES) for clip in clips])
    assert [row["face_consistency"] for row in rows] == [pytest.approx(1 / 3, abs=1e-6), pytest.approx(1), None]


def test_sixteen_evenly_spaced_frames_are_sampled() -> None:
    frames = angles(*([255] * 31))
    frames[::2, 0, 0, 0] = 60  # every second frame: exactly the sixteen
    (row,) = faces().measure([Sample(frames, 8, "", REFERENCES[:1])])
    assert (row["face_sim"], row["face_detect_rate"]) == (pytest.approx(0.5, abs=1e-6), 1.0)


def test_a_clip_without_a_face_is_null_with_a_reason() -> None:
    row = Metrics([faces(), MotionMetrics()]).measure(angles(255, 255), 8, "", REFERENCES)
    assert (row["face_sim"], row["face_sim_missing0"], row["face_detect_rate"]) == (None, 0.0, 0.0)
    assert row["error"] == "face_sim: no face was found in any frame"
    assert row["dynamic_magnitude"] is not None


def test_threads_preserve_the_results_and_their_order() -> None:
    samples = [Sample(angles(a, a), 8, "", REFERENCES[:1]) for a in (0, 30, 60, 90)]
    rows = faces(threads=3).measure(samples)
    assert [row["face_sim"] for row in rows] == pytest.approx(np.cos(np.radians([0, 30, 60, 90])), abs=1e-6)


# ---- actions, embeddings, sets of clips -----------------------------------------------------------------------------


def test_prompt_score_is_the_probability_of_the_prompts_action_and_place() -> None:
    metrics = Metrics([ActionMetrics(KnownClassifier())])  # type: ignore[arg-type]
    right, wrong, unknown = metrics.measure_many(
        [
            Sample(angles(0, 0), 8, caption(2, 3, class_word="man", variant=1)),
            Sample(angles(0, 0), 8, caption(1, 3)),
            Sample(angles(0, 0, 0), 8, "a person juggles"),
        ]
    )
    assert (right["prompt_score"], right["action"], right["place"]) == (pytest.approx(0.5 * 0.4), 1, 1)
    assert (wrong["prompt_score"], wrong["action"], wrong["place"]) == (pytest.approx(0.5 / 7 * 0.4), 0, 1)
    assert (unknown["prompt_score"], unknown["action"]) == (None, None)
    assert "names no single action and place" in unknown["error"]


def test_embedding_metrics_match_known_values() -> None:
    photos = [angles(0)[0], angles(60)[0]]
    sample = Sample(angles(0, 60, 60), 8, "words", photos=photos)
    (row,) = EmbeddingMetrics(KnownEmbedder()).measure([sample])
    assert row["temporal_consistency"] == pytest.approx((0.5 + 1) / 2)
    assert row["clip_t"] == pytest.approx(100 * (1 + 0.5 + 0.5) / 3)
    assert row["clip_i"] == pytest.approx(100 * np.mean([1, 0.5, 0.5, 1, 0.5, 1]))
    (bare,) = EmbeddingMetrics(KnownEmbedder()).measure([Sample(angles(0, 60), 8)])
    assert set(bare) == {"temporal_consistency"}


def test_the_photo_cache_distinguishes_photos_with_equal_first_bytes() -> None:
    class Corner(KnownEmbedder):
        def images(self, images):
            return super().images([image[-1:, -1:] for image in images])

    walls = np.full((2, 600, 600, 3), 255, np.uint8)  # The photos differ only in their last pixel.
    walls[0, -1, -1] = 0
    walls[1, -1, -1] = 60
    rows = EmbeddingMetrics(Corner()).measure([Sample(angles(0), 8, photos=[photo]) for photo in walls])
    assert [row["clip_i"] for row in rows] == pytest.approx([100, 50])


def test_the_classifiers_features_make_a_frame_embedding() -> None:
    torch.manual_seed(0)
    embedder = ClassifierEmbedder(ActionPlaceClassifier(width=4))
    frames = moving_texture(3, 4.0, size=96)
    vectors = embedder.images([*frames, frames[0]])
    assert np.linalg.norm(vectors, axis=1) == pytest.approx(np.ones(4), abs=1e-5)
    assert vectors[0] @ vectors[3] == pytest.approx(1, abs=1e-5)
    assert embedder.text("x") is None


def test_clip_loads_from_a_folder(tmp_path) -> None:
    from transformers import CLIPConfig, CLIPImageProcessor, CLIPModel, CLIPProcessor

    from magicid.world.text_encoders import clip_tokenizer

    tokenizer = clip_tokenizer(["a", "person", "nods"])
    torch.manual_seed(0)
    text = {
        "vocab_size": len(tokenizer),
        "hidden_size": 16,
        "intermediate_size": 16,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": tokenizer.eos_token_id,
        "pad_token_id": tokenizer.pad_token_id,
    }
    vision = {
        "hidden_size": 16,
        "intermediate_size": 16,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "image_size": 32,
        "patch_size": 8,
    }
    CLIPModel(CLIPConfig(text_config=text, vision_config=vision, projection_dim=8)).save_pretrained(tmp_path)
    processor = CLIPImageProcessor(size={"shortest_edge": 32}, crop_size={"height": 32, "width": 32})
    CLIPProcessor(image_processor=processor, tokenizer=tokenizer).save_pretrained(tmp_path)
    embedder = ClipEmbedder.from_pretrained(tmp_path)
    frames = moving_texture(2, 3.0, size=64)
    vectors = embedder.images(list(frames))
    prompt = embedder.text("a person nods")
    assert vectors.shape == (2, 8)
    assert np.linalg.norm(vectors, axis=1) == pytest.approx(np.ones(2), abs=1e-5)
    assert np.linalg.norm(prompt) == pytest.approx(1, abs=1e-5)
    (row,) = EmbeddingMetrics(embedder).measure([Sample(frames, 8, "a person nods", photos=[frames[0]])])
    assert row["clip_t"] == pytest.approx(100 * float((vectors @ prompt).mean()), abs=1e-3)
    assert row["clip_i"] == pytest.approx(100 * (1 + float(vectors[0] @ vectors[1])) / 2, abs=1e-3)
    torch.save(embedder.model.state_dict(), tmp_path / "pytorch_model.bin")  # The published format.
    (tmp_path / "model.safetensors").unlink()
    assert ClipEmbedder.from_pretrained(tmp_path).images(list(frames)) == pytest.approx(vectors, abs=1e-6)
    with pytest.raises(RewardError, match="cannot load CLIP"):
        ClipEmbedder.from_pretrained(tmp_path / "absent")


@pytest.mark.filterwarnings("ignore:a Fréchet distance")
def test_frechet_distance_of_known_sets() -> None:
    rng = np.random.default_rng(0)
    a = rng.normal(size=(400, 3))
    assert frechet_distance(a, a) == pytest.approx(0, abs=1e-9)
    assert frechet_distance(a, a + np.float64([3, 0, 4])) == pytest.approx(25)
    assert frechet_distance(a, 2 * a - a.mean(0)) == pytest.approx(np.trace(np.cov(a.T)))  # (s - 2 s)^2 along each axis
    # variances 2 and 18, means 1 and 3
    narrow = np.array([[0.0], [2.0]])
    wide = np.array([[0.0], [6.0]])
    assert frechet_distance(narrow, wide) == pytest.approx(4 + 2 + 18 - 2 * math.sqrt(36))
    with pytest.raises(ValueError, match="cannot be compared"):
        frechet_distance(a, a[:, :2])


def test_frechet_distance_warns_about_small_sets() -> None:
    with pytest.warns(UserWarning, match="from 9 and 400 clips is biased"):
        frechet_distance(np.random.default_rng(0).normal(size=(9, 2)), np.random.default_rng(1).normal(size=(400, 2)))


class TinyI3D(torch.nn.Module):
    """A module with the call signature of the I3D TorchScript file. Its features are the channel means."""

    def forward(self, x: torch.Tensor, rescale: bool = False, resize: bool = False, return_features: bool = False):
        assert rescale
        assert resize
        assert return_features
        return x.mean((2, 3, 4)) / 255


def test_a_torch_without_torchscript_is_named(tmp_path, monkeypatch) -> None:
    monkeypatch.delattr(torch.jit, "load", raising=False)
    (tmp_path / "i3d_torchscript.pt").touch()
    with pytest.raises(RewardError, match=r"can no longer load TorchScript.*install the locked torch"):
        I3DEmbedder.from_pretrained(tmp_path)


@pytest.mark.skipif(not hasattr(torch.jit, "save"), reason="this torch has no TorchScript")
@pytest.mark.filterwarnings("ignore:`torch.jit:FutureWarning")
def test_i3d_loads_from_a_folder(tmp_path) -> None:
    torch.jit.save(torch.jit.script(TinyI3D()), str(tmp_path / "i3d_torchscript.pt"))
    frames = np.zeros((10, 8, 8, 3), np.uint8)
    frames[..., 1] = 51
    too_short, long_enough = VideoMetrics(I3DEmbedder.from_pretrained(tmp_path)).measure(
        [Sample(frames[:9], 8), Sample(frames, 8)]
    )
    assert long_enough["video_features"] == pytest.approx([0, 0.2, 0])
    assert too_short == {"error": "video_features: fewer than 10 frames"}
    with pytest.raises(RewardError, match=r"0 \.pt files"):
        I3DEmbedder.from_pretrained(tmp_path / "absent")


# ---- all together ---------------------------------------------------------------------------------------------------


def test_the_measured_columns_fit_the_row_schema() -> None:
    values = Metrics([]).measure(moving_texture(4, 1.0)[:, :64], 8, "")
    assert (values["fps"], values["frames"], values["height"], values["width"]) == (8, 4, 64, 128)
    assert {values[name] for name in (*COLUMNS, "error")} == {None}
    common = {"clip_id": "c", "identity_id": "ann", "method": "hpo", "prompt": "", "seed": 1, "video_uri": None}
    row = schema.from_row(schema.MetricRow, {**values, **common})
    assert {name: value for name, value in dataclasses.asdict(row).items() if name in {**values, **common}} == {
        **values,
        **common,
    }
    with pytest.raises(RewardError, match="uint8 RGB"):
        Metrics([]).measure(np.zeros((2, 8, 8)), 8, "")


def test_a_failing_clip_does_not_affect_the_others() -> None:
    class Brittle:
        columns = ("clip_t",)

        def measure(self, samples):
            if any(sample.prompt == "bad" for sample in samples):
                raise RuntimeError("kernel")
            return [{"clip_t": 1.0} for _ in samples]

    good, bad = Metrics([Brittle()]).measure_many([Sample(angles(0), 8, "good"), Sample(angles(0), 8, "bad")])
    assert (good["clip_t"], good["error"]) == (1.0, None)
    assert (bad["clip_t"], bad["error"]) == (None, "clip_t: kernel")


def test_a_gpu_out_of_memory_is_an_error_and_not_a_property_of_the_clip(tmp_path, monkeypatch) -> None:
    def out_of_memory(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory")

    named = {"evaluation.motion": str(motion_folder(tmp_path / "raft")), "evaluation.identity": ""}
    metrics = Metrics.from_recipe(recipe.load("hunyuan-480p", named))
    monkeypatch.setattr(torch.nn.Conv2d, "forward", out_of_memory)
    with pytest.raises(GpuMemoryError, match=r"during evaluation.*--resources\.motion\.gpus=1"):
        metrics.measure(moving_texture(3, 1.0), 8, "")


@pytest.mark.slow
def test_from_recipe_loads_the_configured_networks(tmp_path) -> None:
    folder = identity_folder(tmp_path / "metric")
    (tmp_path / "classifier").mkdir()
    ActionPlaceClassifier(width=4).save_pretrained(tmp_path / "classifier")
    raft = str(motion_folder(tmp_path / "raft"))
    settings = {
        "identity": str(folder),
        "classifier": str(tmp_path / "classifier"),
        "pose": "landmarks",
        "motion": raft,
    }
    settings = {f"evaluation.{key}": value for key, value in settings.items()}
    metrics = Metrics.from_recipe(recipe.load("face-world", settings))
    frames = np.zeros((13, 48, 48, 3), np.uint8)
    row = metrics.measure(frames, 8, caption(0, 0), np.eye(12, dtype=np.float32), [frames[0]])
    assert 0 < row["prompt_score"] < 1
    assert (row["face_sim"], row["face_detect_rate"], row["head_motion"]) == (None, 0.0, None)
    assert row["temporal_consistency"] == pytest.approx(1, abs=1e-5)
    assert row["clip_i"] == pytest.approx(100, abs=1e-3)
    assert len(row["video_features"]) == 16
    assert metrics.looks_at_photos
    empty = Metrics.from_recipe(recipe.load("wan-480p", {"evaluation.identity": "", "evaluation.motion": ""}))
    assert (empty.faces, len(empty.parts)) == (None, 1)


@pytest.mark.parametrize("key", ["identity", "motion"])
def test_a_metric_that_uses_the_rewards_network_is_rejected(tmp_path, key) -> None:
    folder = str(identity_folder(tmp_path / "identity"))
    with pytest.raises(RewardError, match="reward's own network"):
        Metrics.from_recipe(recipe.load("face-world", {f"evaluation.{key}": folder, f"rewards.{key}": folder}))


def test_folders_that_cannot_be_loaded_are_named(tmp_path) -> None:
    with pytest.raises(BackboneError, match="no model folder"):
        Metrics.from_recipe(recipe.load("face-world", {"evaluation.identity": str(tmp_path / "absent")}))
    for key, description in (("classifier", "classifier"), ("pose", "pose regressor")):
        settings = {"evaluation.identity": "", "evaluation.pose": "", f"evaluation.{key}": str(tmp_path)}
        with pytest.raises(RewardError, match=f"cannot load the {description}"):
            Metrics.from_recipe(recipe.load("face-world", settings))


def test_siglip_loads_from_a_folder_and_has_its_own_columns(tmp_path) -> None:
    from transformers import SiglipConfig, SiglipImageProcessor, SiglipModel, SiglipProcessor

    from magicid.world.text_encoders import clip_tokenizer

    tokenizer = clip_tokenizer(["a", "person", "nods"])
    torch.manual_seed(0)
    layers = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    text = {**layers, "vocab_size": len(tokenizer), "max_position_embeddings": 12, "projection_size": 16}
    vision = {**layers, "image_size": 32, "patch_size": 8}
    SiglipModel(SiglipConfig(text_config=text, vision_config=vision)).save_pretrained(tmp_path)
    processor = SiglipImageProcessor(size={"height": 32, "width": 32})
    SiglipProcessor(image_processor=processor, tokenizer=tokenizer).save_pretrained(tmp_path)
    check_model("evaluation.clip", tmp_path)
    embedder = ClipEmbedder.from_pretrained(tmp_path)
    frames = moving_texture(2, 3.0, size=64)
    (row,) = EmbeddingMetrics(embedder).measure([Sample(frames, 8, "a person nods", photos=[frames[0]])])
    assert set(row) == {"temporal_consistency", "siglip_t", "siglip_i"}
    # SigLIP expects text that is padded to the full length.
    tokens = tokenizer(["a person nods"], padding="max_length", max_length=12, return_tensors="pt").input_ids
    with torch.no_grad():
        expected = torch.nn.functional.normalize(embedder.model.get_text_features(tokens).pooler_output[0], dim=0)
    assert embedder.text("a person nods") == pytest.approx(expected.numpy(), abs=1e-6)
