"""Stray files do not change a model's hash, and the hashes that counted them stay valid.

Runs and adapters store the hash of their base model's transformer and VAE. Version 0.3.0 included every file in those
two folders. The tests use a copy of `world:video`, the small video model that ships with the package.
"""

import shutil

import pytest
import torch
from safetensors.torch import save

from magicid import adapters, recipe, storage
from magicid.errors import AdapterError, StorageError
from magicid.models.download.fetch import upload
from magicid.models.fingerprint import is_same_model
from magicid.models.locations import base_sha256, resolve
from magicid.runs.directory import Run

WORLD = recipe.load("face-world")
STRAYS = [
    "transformer/.ipynb_checkpoints/config-checkpoint.json",
    "transformer/._diffusion_pytorch_model.safetensors",
    "transformer/config (copy).json",
    "vae/diffusion_pytorch_model.fp16.safetensors",
    "vae/old/config.json",
    "vae/notes.txt",
]


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.setenv("MAGICID_MODEL_CACHE", str(tmp_path / "cache"))
    return shutil.copytree(resolve("world:video"), tmp_path / "model")


def hash_of(location):
    return base_sha256(WORLD.with_overrides({"backbone.path": str(location)}))


def released_hash(folder):
    """Return the hash as 0.3.0 computed it."""
    files = [file for part in ("transformer", "vae") for file in (folder / part).rglob("*") if file.is_file()]
    return storage.sha256_json({str(file.relative_to(folder)): storage.sha256_file(file) for file in files})


def test_stray_files_do_not_count_in_a_folder_or_a_bucket(model):
    expected = released_hash(model)
    for name in STRAYS:
        storage.write_bytes(model / name, b"stray")
    upload(model, f"file://{model}-bucket")
    assert hash_of(model) == hash_of(f"file://{model}-bucket") == expected


def test_a_shard_counts_whatever_its_name(model):
    (model / "vae/diffusion_pytorch_model.safetensors").rename(model / "vae/mine.safetensors")
    index = {"weight_map": {"weight": "mine.safetensors"}}
    storage.write_json(model / "vae/diffusion_pytorch_model.safetensors.index.json", index)
    assert hash_of(model) == released_hash(model)


def test_a_run_and_an_adapter_that_counted_stray_files_stay_valid_for_these_weights_only(model, tmp_path):
    for name in STRAYS[::2]:
        storage.write_bytes(model / name, b"stray")
    run = Run(str(tmp_path / "run"))
    stored = released_hash(model)
    run.open(WORLD, stored)
    weights = save({f"transformer.block.lora_{side}.weight": torch.ones(1, 1) for side in "AB"})
    adapter = adapters.publish(run.location, "ada", weights, adapters.AdapterManifest(stored, "", 1, 1))
    storage.write_bytes(model / STRAYS[1], b"added later")
    run.open(WORLD, hash_of(model))
    assert run.stored_base_sha256() == adapters.verify(adapter.location, hash_of(model))["base_sha256"] == stored
    assert not is_same_model("0" * 64, hash_of(model))

    other = shutil.copytree(model, tmp_path / "other")
    (other / "vae/diffusion_pytorch_model.safetensors").write_bytes(b"other weights")
    with pytest.raises(StorageError, match="was started with base model"):
        run.open(WORLD, hash_of(other))
    with pytest.raises(AdapterError, match="was made for base model"):
        adapters.verify(adapter.location, hash_of(other))
