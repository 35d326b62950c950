"""Builds tiny versions of the published models in their publishers' file layouts."""

from __future__ import annotations

import hashlib
import json
import shutil
import zipfile
from pathlib import Path

import torch
from torchvision.models import optical_flow

from tests import real_faces, real_segmenter
from tests.published_world import into_shards
from tests.rewards.folders import identity_folder, semantics_folder
from tests.tiny_models import tiny_folder, tiny_hunyuan_folder

WAN = {
    "wan-480p": "Wan2.1-T2V-14B-Diffusers",
    "wan-trial": "Wan2.1-T2V-1.3B-Diffusers",
    "wan22-480p": "Wan2.2-T2V-A14B-Diffusers",
    "wan22-5b": "Wan2.2-TI2V-5B-Diffusers",
}


def publish(root: Path) -> str:
    """Fill a `hub_server` root with the models that the GPU recipes need, and return the RAFT file's name."""
    hunyuan = tiny_hunyuan_folder(root / "hunyuanvideo-community" / "HunyuanVideo")
    into_shards(hunyuan / "transformer" / "diffusion_pytorch_model.safetensors")
    (hunyuan / "README.md").write_text("not read by any loader")
    for recipe, name in WAN.items():
        tiny_folder(recipe, root / "Wan-AI" / name)
    rating_model(root / "Qwen" / "Qwen2.5-VL-7B-Instruct")
    real_segmenter.stand_in_folder(root / real_segmenter.MODEL)
    packs = root / "packs"
    packs.mkdir()
    faces = identity_folder(root / "faces")
    publish_faces(root, faces / "recognizer.onnx")
    with zipfile.ZipFile(packs / "antelopev2.zip", "w") as pack:
        for file in faces.iterdir():
            pack.write(file, f"antelopev2/{file.name}")
    torch.manual_seed(0)
    torch.save(optical_flow.raft_small(weights=None).state_dict(), packs / "raft.pth")
    digest = hashlib.sha256((packs / "raft.pth").read_bytes()).hexdigest()
    return (packs / "raft.pth").rename(packs / f"raft_small-{digest[:8]}.pth").name


def publish_faces(root: Path, recogniser: Path) -> None:
    """Publish YuNet and SFace in OpenCV's repositories, and the given recogniser as AuraFace."""
    target = root / "fal" / "AuraFace-v1" / "glintr100.onnx"
    target.parent.mkdir(parents=True)
    shutil.copy(recogniser, target)
    for file in real_faces.publish(root / "opencv"):
        repository = file.parent / file.stem.rpartition("_")[0]
        repository.mkdir()
        file.rename(repository / file.name)


def rating_model(folder: Path) -> Path:
    """Write a tiny Qwen2.5-VL whose chat template and processor settings are in separate JSON files."""
    semantics_folder(folder)
    template = folder / "chat_template.jinja"
    (folder / "chat_template.json").write_text(json.dumps({"chat_template": template.read_text()}))
    template.unlink()
    combined = folder / "processor_config.json"
    settings = json.loads(combined.read_text())
    (folder / "preprocessor_config.json").write_text(
        json.dumps(settings["image_processor"] | {"processor_class": settings["processor_class"]})
    )
    combined.unlink()
    return folder
