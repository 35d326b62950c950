"""Checks the text and image classifiers of a moderation policy, before and after their download."""

from __future__ import annotations

from pathlib import Path

from magicid.errors import BackboneError
from magicid.models.inspection.files import UPLOADING, Files, damaged_model_error
from magicid.models.inspection.loaders import weights

TEXT = "moderation.text"
IMAGE = "moderation.image"
KEYS = (TEXT, IMAGE)
_ARCHITECTURES = {TEXT: "ForSequenceClassification", IMAGE: "ForImageClassification"}
# Without any of these files, transformers builds a tokenizer that maps every word to the unknown token.
_PREPROCESSOR_FILES = {
    TEXT: ("tokenizer.json", "vocab.txt", "vocab.json", "spiece.model", "spm.model", "sentencepiece.bpe.model"),
    IMAGE: ("preprocessor_config.json", "processor_config.json"),
}


def check_folder(key: str, location: str | Path) -> None:
    """Check that a folder holds a complete classifier for `TEXT` or `IMAGE`, with safetensors weights.

    Raises:
        BackboneError: A file is missing or damaged, or the model is of another kind.
        StorageError: The object store is unavailable.
    """
    files = Files.at(location)
    if UPLOADING in files.sizes:
        raise damaged_model_error(f"the upload of {files.display_name()} did not finish")
    weights(files, "model")
    if not any(_ARCHITECTURES[key] in name for name in files.json("config.json").get("architectures") or ()):
        problem = f"{files.display_name()} holds no {key.rpartition('.')[2]} classifier"
        raise BackboneError(problem, f"name a transformers model whose architecture ends in {_ARCHITECTURES[key]}")
    if not any(name in files.sizes for name in _PREPROCESSOR_FILES[key]):
        raise damaged_model_error(f"{files.display_name(_PREPROCESSOR_FILES[key][0])} is missing")


def check_repository(repository: str) -> None:
    """Raise BackboneError unless a Hub repository has safetensors weights. A classifier is never unpickled."""
    from magicid.models.download import hub

    names = hub.list_model_files(repository).sizes
    if any(name.endswith(hub.OLD_WEIGHTS) for name in names):
        raise BackboneError(f"{repository} has pickled weights instead of safetensors", "name another classifier")
    if not any(name.endswith(".safetensors") for name in names):
        raise BackboneError(f"{repository} holds no safetensors weights", "name another classifier")
