"""Loads RAFT weights from any published format and converts them to torchvision's parameter names.

The original implementation (github.com/princeton-vl/RAFT) names every layer differently, but torchvision's classes
compute the same function from the renamed weights.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

from safetensors.torch import load_file
from torch import Tensor

from magicid.models.torch_files import read_tensors, save

_AUTHORS_NAMES = tuple(
    (re.compile(pattern), name)
    for pattern, name in (
        (r"^fnet\.", "feature_encoder."),
        (r"^cnet\.", "context_encoder."),
        (r"(layer\d\.\d)\.conv(\d)\.", r"\1.convnormrelu\2.0."),
        (r"(layer\d\.\d)\.norm(\d)\.", r"\1.convnormrelu\2.1."),
        (r"^(\w+_encoder)\.conv1\.", r"\1.convnormrelu.0."),
        (r"^(\w+_encoder)\.norm1\.", r"\1.convnormrelu.1."),
        (r"^(\w+_encoder)\.conv2\.", r"\1.conv."),
        (r"^update_block\.encoder\.convc(\d)\.", r"update_block.motion_encoder.convcorr\1.0."),
        (r"^update_block\.encoder\.convf(\d)\.", r"update_block.motion_encoder.convflow\1.0."),
        (r"^update_block\.encoder\.conv\.", "update_block.motion_encoder.conv.0."),
        (r"\.gru\.conv([zrq])(\d)\.", r".recurrent_block.convgru\2.conv\1."),
        (r"\.gru\.conv([zrq])\.", r".recurrent_block.convgru1.conv\1."),
        (r"^update_block\.mask\.0\.", "mask_predictor.convrelu.0."),
        (r"^update_block\.mask\.2\.", "mask_predictor.conv."),
    )
)
_DUPLICATES = re.compile(r"\.norm[34]\.")  # The authors' checkpoints also store these as `downsample.1`.


def read(file: Path) -> dict[str, Tensor]:
    """Read a RAFT checkpoint and return its weights in float32, under torchvision's parameter names.

    The checkpoint may be a .safetensors or .pth file, from torchvision or from the original implementation.

    Errors from safetensors and torch propagate if the file is damaged or has another format.
    """
    tensors = load_file(str(file)) if file.suffix == ".safetensors" else read_tensors(file)
    tensors = {name.removeprefix("module."): value for name, value in tensors.items()}
    if any(name.startswith("fnet.") for name in tensors):
        tensors = {_renamed(name): value for name, value in tensors.items() if not _DUPLICATES.search(name)}
    return {name: value.float() if value.is_floating_point() else value for name, value in tensors.items()}


def architecture(tensors: dict[str, Tensor]) -> str:
    """Return "raft_large" or "raft_small" for a set of RAFT weights. Only the large variant has a mask predictor."""
    return "raft_large" if "mask_predictor.conv.weight" in tensors else "raft_small"


def convert(file: Path, folder: Path) -> None:
    """Convert a .pth checkpoint to `model.safetensors` and `config.json` in a folder."""
    tensors = read(file)
    save({name: value.contiguous() for name, value in tensors.items()}, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps({"architecture": architecture(tensors)}) + "\n")


def _renamed(name: str) -> str:
    for pattern, new in _AUTHORS_NAMES:
        name = pattern.sub(new, name)
    return name
