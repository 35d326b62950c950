"""Loads a published adapter for sampling."""

from __future__ import annotations

import posixpath

import safetensors.torch
from torch import nn

from magicid import adapters
from magicid.errors import AdapterError
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.storage import join, read_bytes, sha256_bytes


def load_adapter(location: str, base_sha256: str, transformer: nn.Module) -> LoraWeights:
    """Load the published adapter at `.../<identity>/<version>` for a transformer, verifying it against its manifest.

    Raises:
        AdapterError: A file is missing, truncated, corrupt or not safetensors. Or the adapter was trained for another
            base model, belongs to another identity or version, or has tensors that do not fit the transformer.
    """
    manifest = adapters.verify(location, base_sha256)
    folder, version = posixpath.split(location.rstrip("/"))
    if [posixpath.basename(folder), version] != [manifest.get("identity_id"), manifest.get("version")]:
        raise AdapterError(f"adapter {location} holds another identity's or version's files", "publish it again")
    data = read_bytes(join(location, adapters.WEIGHTS_NAME))
    if sha256_bytes(data) != manifest["sha256"] or not manifest["sha256"].startswith(version):
        raise AdapterError(f"adapter {location} is not the version that its folder names", "publish it again")
    return LoraWeights.from_published(safetensors.torch.load(data), manifest["alpha"], transformer)
