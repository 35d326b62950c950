"""The harmless policy "no gloom and no cats", for the local service and for two small pretrained classifiers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from magicid.models.download import cache, classifiers
from magicid.operations.planning import downloads

TEXT_MODEL = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
IMAGE_MODEL = "microsoft/resnet-18"


def service_policy(folder: Path, address: str) -> str:
    (folder / "service.toml").write_text(f'[service]\nurl = "{address}/v1"\n')
    return str(folder / "service.toml")


def classifier_policy(folder: Path) -> str:
    """Write the policy, and download its classifiers (0.3 GB) into the model cache. Skip the test if that fails."""
    policy = folder / "classifiers.toml"
    models = {classifiers.TEXT: f"hf://{TEXT_MODEL}", classifiers.IMAGE: f"hf://{IMAGE_MODEL}"}
    policy.write_text(f"""
        [[text]]
        model = "{models[classifiers.TEXT]}"
        category = "gloom"
        labels = ["negative"]
        threshold = 0.9

        [[image]]
        model = "{models[classifiers.IMAGE]}"
        category = "cats"
        labels = ["tabby", "tiger cat", "Persian cat", "Siamese cat", "Egyptian cat"]
    """)
    if not all(downloads.wanted_classifier(key, location).is_there() for key, location in models.items()):
        command = [sys.executable, "-m", "magicid.cli", "models", "fetch", "--yes", "--moderation", policy]
        done = subprocess.run(command, env={**os.environ, "HF_HUB_OFFLINE": "0"}, capture_output=True, text=True)
        if done.returncode:
            pytest.skip(f"the classifiers cannot be downloaded into {cache.folder_of('').parent}: {done.stderr}")
    return str(policy)
