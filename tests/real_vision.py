"""A small, real vision-language model for tests. It accepts images but not videos."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
FILES = (
    "config.json", "model.safetensors", "chat_template.json", "preprocessor_config.json", "processor_config.json",
    "special_tokens_map.json", "tokenizer.json", "tokenizer_config.json",
)  # fmt: skip


def vision_folder() -> Path:
    """Return the model's folder (0.5 GB) in the Hugging Face cache. Skip the test if it cannot be downloaded."""
    return hub_folder(MODEL, FILES)


def hub_folder(model: str, files: tuple[str, ...]) -> Path:
    """Download these files of a model despite HF_HUB_OFFLINE, and return their folder. Skip the test on failure."""
    script = (
        "import sys; from huggingface_hub import hf_hub_download;"
        f"print([hf_hub_download({model!r}, name) for name in sys.argv[1:]][0])"
    )
    environment = {**os.environ, "HF_HUB_OFFLINE": "0"}
    done = subprocess.run([sys.executable, "-c", script, *files], env=environment, capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"{model} cannot be downloaded: {done.stderr.strip().splitlines()[-1]}")
    return Path(done.stdout.strip()).parent
