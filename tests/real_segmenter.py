"""The real segmenter of the GPU recipes, and a stand-in for tests that only inspect its folder."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from tests.real_vision import hub_folder

MODEL = "facebook/sam2.1-hiera-tiny"


def segmenter_folder() -> Path:
    """Return the model's folder (156 MB) in the Hugging Face cache. Skip the test if it cannot be downloaded."""
    return hub_folder(MODEL, ("config.json", "model.safetensors", "preprocessor_config.json"))


def stand_in_folder(folder: Path) -> Path:
    """Write a folder with the published file names, but without a network."""
    folder.mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps({"model_type": "sam2_video"}))
    (folder / "preprocessor_config.json").write_text(json.dumps({"processor_class": "Sam2VideoProcessor"}))
    save_file({"weight": np.zeros(2, np.float32)}, folder / "model.safetensors")
    return folder
