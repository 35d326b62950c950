"""A remote model has the hash of its downloaded copy, and neither hashing it nor counting tokens copies its weights.

The model is `world:video`, the small video model that ships with the package. `base_sha256` hashes a recipe's
transformer and VAE. `upload` records each file's hash in the file `HASHES` beside the model.
"""

from __future__ import annotations

import os
import shutil

import pytest

from magicid import recipe, storage
from magicid.errors import StorageError
from magicid.models import locations
from magicid.models._fingerprint_cache import cached_fingerprint
from magicid.models.backbones.prompt_length import prompt_length
from magicid.models.download import cache
from magicid.models.download.fetch import upload
from magicid.models.download.hash_record import HASHES

LOCAL = recipe.load("face-world")
WEIGHTS = "transformer/diffusion_pytorch_model.safetensors"


@pytest.fixture(autouse=True)
def new_node(tmp_path, monkeypatch):
    monkeypatch.setenv("MAGICID_MODEL_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def streamed(monkeypatch):
    """The files that were read only to hash them."""
    files = []
    sha256_stream = storage.sha256_stream
    monkeypatch.setattr(storage, "sha256_stream", lambda file: files.append(file) or sha256_stream(file))
    return files


@pytest.fixture
def bucket(tmp_path):
    location = f"memory://{tmp_path}/video"
    upload(locations.resolve("world:video"), location)
    yield location
    storage.remove(location)


def hash_in_new_process(location):
    cached_fingerprint.cache_clear()
    return locations.base_sha256(LOCAL.with_overrides({"backbone.path": location}))


def assert_works_without_weights(location, tmp_path):
    assert hash_in_new_process(location) == locations.base_sha256(LOCAL)
    remote = LOCAL.with_overrides({"backbone.path": location})
    assert prompt_length(remote, "a person smiles") == prompt_length(LOCAL, "a person smiles")
    expected = storage.sha256_file(locations.resolve("world:video") / WEIGHTS)
    assert locations.hashes_of_files(location, [WEIGHTS]) == [expected]
    assert list((tmp_path / "cache").rglob("*.safetensors")) == []


def test_an_uploaded_model_is_not_read(bucket, streamed, tmp_path):
    assert_works_without_weights(bucket, tmp_path)
    assert streamed == []
    assert (locations.resolve(bucket) / WEIGHTS).is_file()
    assert hash_in_new_process(bucket) == locations.base_sha256(LOCAL)


def sync_like_aws(bucket, folder):
    """`aws s3 sync` copies hidden files too, and gives each file its object's modification time in whole seconds."""
    fs, root = storage.open_fs(bucket)
    for path in fs.find(root):
        file = folder / os.path.relpath(path, root)
        storage.write_bytes(file, fs.cat_file(path))
        os.utime(file, (int(fs.modified(path).timestamp()),) * 2)
    return folder


@pytest.mark.parametrize("is_synced", [False, True])
def test_a_node_hashes_only_changed_files_of_an_uploaded_model(bucket, tmp_path, monkeypatch, is_synced):
    expected = locations.folder_sha256(locations.resolve("world:video"))
    folder = sync_like_aws(bucket, tmp_path / "node") if is_synced else cache.local_copy(bucket)
    hashed = []
    sha256_file = storage.sha256_file
    monkeypatch.setattr(storage, "sha256_file", lambda file: hashed.append(file) or sha256_file(file))
    assert (locations.folder_sha256(folder), hashed) == (expected, [])
    (folder / WEIGHTS).write_bytes(bytes((folder / WEIGHTS).stat().st_size))
    assert locations.folder_sha256(folder) != expected
    assert hashed == [folder / WEIGHTS]


def test_a_model_that_another_tool_uploaded_is_read_once_for_all_nodes(bucket, streamed, tmp_path):
    storage.remove(f"{bucket}/{HASHES}")
    assert_works_without_weights(bucket, tmp_path)
    shutil.rmtree(tmp_path / "cache")
    assert hash_in_new_process(bucket) == locations.base_sha256(LOCAL)
    assert streamed.count(f"{bucket}/{WEIGHTS}") == 1


def test_a_model_in_a_read_only_bucket_is_read_once_per_node(bucket, streamed, monkeypatch):
    storage.remove(f"{bucket}/{HASHES}")
    write_json = storage.write_json

    def write_locally(location, value):
        if "://" in str(location):
            raise StorageError("access denied", "ask for it")
        return write_json(location, value)

    monkeypatch.setattr(storage, "write_json", write_locally)
    assert hash_in_new_process(bucket) == hash_in_new_process(bucket) == locations.base_sha256(LOCAL)
    assert streamed.count(f"{bucket}/{WEIGHTS}") == 1


def test_weights_replaced_by_others_of_the_same_size_change_the_hash(bucket, streamed):
    size = storage.file_size(f"{bucket}/{WEIGHTS}")
    storage.remove(f"{bucket}/{WEIGHTS}")  # Unlike a bucket, the memory store keeps an overwritten file's time.
    storage.write_bytes(f"{bucket}/{WEIGHTS}", bytes(size))
    changed = hash_in_new_process(bucket)
    assert streamed == [f"{bucket}/{WEIGHTS}"]
    assert changed != locations.base_sha256(LOCAL)
    assert changed == locations.folder_sha256(cache.local_copy(bucket), ("transformer", "vae"))


@pytest.mark.process_timing
def test_the_hub_s_hashes_are_used(hub, tmp_path):
    shutil.copytree(locations.resolve("world:video"), hub.root / "studio" / "video")
    (hub.root / "studio/video/vae/diffusion_pytorch_model.fp16.safetensors").write_text("never downloaded")
    assert_works_without_weights("hf://studio/video", tmp_path)
    assert not [file for file in hub.downloads() if file.endswith(".safetensors")]
    (hub.root / "studio" / "video" / WEIGHTS).write_text("a later commit")
    changed = hash_in_new_process("hf://studio/video")
    assert changed != locations.base_sha256(LOCAL)
    locations.resolve("hf://studio/video")
    assert hash_in_new_process("hf://studio/video") == changed
