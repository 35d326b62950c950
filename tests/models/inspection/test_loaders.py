"""Tests that model folders in the published layouts are accepted and that each defect is reported."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torchvision.models import optical_flow

from magicid import storage
from magicid.errors import BackboneError
from magicid.models.inspection.loaders import check_model, check_raft_file
from magicid.models.locations import require
from tests.models.download.layouts import rating_model
from tests.published_world import into_shards
from tests.rewards.folders import identity_folder, motion_folder
from tests.tiny_models import tiny_hunyuan_folder

SHARD = "diffusion_pytorch_model-00002-of-00002.safetensors"
POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 4989319680\n"


@pytest.fixture(scope="module")
def originals(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("originals")
    video = tiny_hunyuan_folder(root / "video")
    into_shards(video / "transformer" / "diffusion_pytorch_model.safetensors")
    return {
        "backbone.path": video,
        "rewards.identity": identity_folder(root / "faces"),
        "rewards.motion": motion_folder(root / "motion"),
        "rewards.semantics": rating_model(root / "rating"),
    }


def truncate(file: Path) -> None:
    file.write_bytes(file.read_bytes()[:-10])


def pointer(file: Path) -> None:
    file.write_text(POINTER)


@pytest.mark.parametrize(
    ("key", "file", "damage", "message"),
    [
        ("backbone.path", "vae/diffusion_pytorch_model.safetensors", pointer, "git-lfs pointer"),
        ("backbone.path", "tokenizer/tokenizer.json", pointer, "git-lfs pointer"),
        ("backbone.path", f"transformer/{SHARD}", Path.unlink, "1 of 2 shards"),
        ("backbone.path", "text_encoder/model.safetensors", truncate, "damaged: it has"),
        ("backbone.path", "text_encoder_2/model.safetensors", Path.unlink, "no weights beside it"),
        ("backbone.path", "model_index.json", Path.unlink, "model_index.json is missing"),
        ("backbone.path", "vae", shutil.rmtree, "there is no folder"),
        ("rewards.identity", "detector.onnx", truncate, "not an ONNX model, or it is truncated"),
        ("rewards.identity", "recognizer.onnx", pointer, "git-lfs pointer"),
        ("rewards.identity", "recognizer.onnx", Path.unlink, "no ArcFace"),
        ("rewards.motion", "model.safetensors", Path.unlink, "neither model.safetensors nor exactly one RAFT .pth"),
        ("rewards.semantics", "chat_template.json", Path.unlink, "chat_template.json is missing"),
        ("rewards.semantics", "model.safetensors", truncate, "damaged"),
    ],
)
def test_each_defect_is_reported(
    originals: dict[str, Path], tmp_path: Path, key: str, file: str, damage: Callable[[Path], object], message: str
) -> None:
    folder = shutil.copytree(originals[key], tmp_path / "model")
    check_model(key, folder, "hunyuan")
    damage(folder / file)
    with pytest.raises(BackboneError, match=message) as error:
        check_model(key, folder, "hunyuan")
    assert "magicid models fetch" in error.value.action


def test_models_of_another_type_are_rejected(originals: dict[str, Path]) -> None:
    for key in originals:
        for other in originals.keys() - {key}:
            with pytest.raises(BackboneError):
                check_model(key, originals[other], "hunyuan")
    with pytest.raises(BackboneError, match="not a WanPipeline"):
        check_model("backbone.path", originals["backbone.path"], "wan")


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize(
    ("location", "files"),
    [
        ("wan_fp16.safetensors", ["wan_fp16.safetensors"]),
        ("wan_q8.gguf", ["wan_q8.gguf"]),
        ("Wan2.1", ["Wan2.1/config.json", "Wan2.1/Wan2.1_VAE.pth", "Wan2.1/diffusion_pytorch_model.safetensors"]),
        ("Wan2.2", ["Wan2.2/high_noise_model/diffusion_pytorch_model.safetensors"]),
        ("comfyui", ["comfyui/diffusion_models/wan.safetensors", "comfyui/vae/wan_vae.safetensors"]),
    ],
)
def test_a_video_model_in_another_layout_is_not_reported_as_missing(
    tmp_path: Path, location: str, files: list[str], remote: bool
) -> None:
    root = f"memory://bucket/{tmp_path.name}" if remote else str(tmp_path)
    for name in files:
        storage.write_bytes(f"{root}/{name}", b"{}")

    def check() -> None:
        require(f"{root}/{location}")
        check_model("backbone.path", f"{root}/{location}", "wan")

    with pytest.raises(BackboneError, match=r"is a single file|not in the diffusers layout") as error:
        check()
    assert "set backbone.path to a folder in the diffusers layout" in error.value.action


def test_a_raft_checkpoint_is_recognised_without_loading_it(tmp_path: Path) -> None:
    file = tmp_path / "raft-things.pth"
    with pytest.raises(BackboneError, match="there is no file"):
        check_raft_file(file)
    state = {f"module.{name}": value for name, value in optical_flow.raft_small(weights=None).state_dict().items()}
    for older in (True, False):
        torch.save(state, file, _use_new_zipfile_serialization=not older)
        check_raft_file(file)
    truncate(file)
    with pytest.raises(BackboneError, match="truncated"):
        check_raft_file(file)
    torch.save({"weight": torch.zeros(1)}, file)
    with pytest.raises(BackboneError, match="weights that are not RAFT's"):
        check_raft_file(file)
    file.write_text(json.dumps({}))
    with pytest.raises(BackboneError, match="not a PyTorch file"):
        check_raft_file(file)
