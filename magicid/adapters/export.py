"""Export a published adapter in the format of another program."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from magicid import adapters, storage
from magicid.adapters import AdapterRef, comfyui
from magicid.errors import AdapterError, StorageError
from magicid.models.lora_formats import peft_folder
from magicid.people.privacy import permission

FORMATS = ("comfyui", "peft", "vllm-omni")


@dataclass(frozen=True)
class Export:
    """The result of an export.

    Attributes:
        locations: The files (for ComfyUI) or folders that were written, with the high-noise expert's first.
        base: The name of the public base model, or None if the adapter's size matches none.
    """

    adapter: AdapterRef
    locations: list[str]
    base: str | None


def export(run: str, adapter: str, out: str, file_format: str = "comfyui") -> Export:
    """Convert an adapter and write it to `out`. The output names the adapter's version, but not the person.

    Args:
        adapter: `IDENTITY` for the version that the endpoint serves, `IDENTITY@VERSION` or `IDENTITY@ALIAS`.
        out: A `.safetensors` file for "comfyui", and otherwise a folder, as a path or an fsspec URL. A model with two
            transformers gets two files for "comfyui", two subfolders for "peft", and one folder for "vllm-omni".
        file_format: One of `FORMATS`.

    Raises:
        AdapterError: The adapter does not exist, is damaged or cannot be expressed in this format.
        IdentityError: The person was deleted or has no consent.
        StorageError: `out` does not suit the format, or cannot be written.
    """
    if file_format not in FORMATS:
        raise AdapterError(f"{file_format!r} is not an export format", f"choose one of {', '.join(FORMATS)}")
    if file_format == "comfyui" and not out.endswith(".safetensors"):
        action = "give a name that ends in .safetensors, or --format peft for a folder"
        raise StorageError(f"ComfyUI would not list {storage.public_name(out)}", action)
    if file_format != "comfyui" and out.endswith(".safetensors"):
        raise StorageError(f"a {file_format} export is a folder, not a .safetensors file", "give a folder's name")
    ref = adapters.resolve_usable_version(run, adapter)
    manifest, weights, tensors = adapters.read_verified(ref.location)
    del weights  # The conversion needs several more copies in memory.
    permission.check(run, ref.identity_id, str(manifest.get("consent") or ""))
    base = comfyui.base_model(tensors)
    if file_format == "comfyui":
        files = _comfyui_files(tensors, manifest, ref.version, base, out)
        locations = list(files)
    else:
        folders = _peft_folders(tensors, out) if file_format == "peft" else {out: peft_folder.for_vllm_omni(tensors)}
        metadata = comfyui.metadata(ref.version, base, adapters.release_of(manifest))
        files = {
            storage.join(folder, name): data
            for folder, part in folders.items()
            for name, data in peft_folder.to_files(part, manifest["rank"], manifest["alpha"], metadata).items()
        }
        locations = list(folders)
    for file, data in files.items():  # Nothing is written until everything has been converted.
        storage.write_bytes(file, data)
    return Export(ref, locations, base)


def _comfyui_files(
    tensors: dict[str, Tensor], manifest: dict[str, Any], version: str, base: str | None, out: str
) -> dict[str, bytes]:
    files = {}
    release = adapters.release_of(manifest)
    for expert, part in comfyui.by_expert(tensors).items():
        file = f"{out.removesuffix('.safetensors')}-{expert}.safetensors" if expert else out
        files[file] = comfyui.to_bytes(part, manifest["rank"], manifest["alpha"], version, base, release=release)
    return files


def _peft_folders(tensors: dict[str, Tensor], out: str) -> dict[str, dict[str, Tensor]]:
    """Return the tensors of each transformer's folder, under names that are relative to that transformer."""
    return {
        storage.join(out, expert) if expert else out: {name.removeprefix("transformer."): t for name, t in part.items()}
        for expert, part in comfyui.by_expert(tensors).items()
        if part
    }
