"""Import third-party LoRA files, such as a style or a few-step LoRA, as adapters that the endpoint can serve."""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Sequence
from contextlib import suppress

from magicid import adapters, storage
from magicid.adapters import AdapterManifest, AdapterRef, _rejected_imports
from magicid.errors import AdapterError, StorageError
from magicid.models import lora_formats
from magicid.models.backbones import base_sha256
from magicid.recipe import Recipe

_log = logging.getLogger(__name__)


def add(run: str, name: str, files: Sequence[str], recipe: Recipe, *, owner: str = "", consent: str = "") -> AdapterRef:
    """Check LoRA files against the recipe's base model and publish them as one adapter.

    Tensors that cannot be applied are logged as warnings.

    Args:
        name: The adapter's name, which follows the rules for identity ids. The files become its newest version.
        files: The LoRA files, as for `lora_formats.read`.
        owner: The tenant that owns the adapter, or `*` to let every tenant use it.
        consent: The reference to the consent of the person whom the adapter shows.

    Raises:
        AdapterError: A file cannot be used or is a rejected version, or the name belongs to another owner or to a
            person who withdrew consent or was deleted.
        BackboneError, StorageError: The base model or a file cannot be read.
    """
    name = adapters.check_import_allowed(run, name, owner, consent)
    for file in filter(_is_published_version, files):  # Otherwise its damage would get a valid hash.
        adapters.verify(posixpath.dirname(file) or ".")
    lora = lora_formats.read(files, recipe)
    for sentence in lora.left_out:
        _log.warning("%s", sentence)
    manifest = AdapterManifest(base_sha256(recipe), "", lora.rank, lora.rank, owner=owner, consent=consent)
    weights = adapters.to_bytes(lora.tensors, lora.rank, lora.rank)
    sha256 = storage.sha256_bytes(weights)
    _rejected_imports.check(run, name, sha256, source_files=files)
    return adapters.publish(run, name, weights, manifest, sha256=sha256)


def _is_published_version(file: str) -> bool:
    """Return whether a file is the weights of a version, or of its pushed copy, with a readable manifest beside it."""
    folder, name = posixpath.split(file)
    with suppress(AdapterError, StorageError):
        return name == adapters.WEIGHTS_NAME and bool(adapters.read_manifest(folder or "."))
    return False
