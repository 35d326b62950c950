"""Builds a moderator with a small local classifier."""

from __future__ import annotations

import json

import numpy as np
from safetensors.numpy import save_file

from magicid.videos.moderation import policy
from magicid.videos.moderation.service import ServiceModerator


def moderator(service, **options):
    return ServiceModerator(policy.Service(url=f"{service.address}/v1/", **options))


def write_classifier(folder, architecture="ResNetForImageClassification"):
    folder.mkdir(exist_ok=True)
    config = {"architectures": [architecture], "id2label": {"0": "dog", "1": "tabby, tabby cat"}}
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "preprocessor_config.json").write_text("{}")
    save_file({"weight": np.zeros(1)}, folder / "model.safetensors")
