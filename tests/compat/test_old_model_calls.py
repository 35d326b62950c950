"""The calls with which earlier releases downloaded, checked and loaded models still work.

The tests use old import paths and signatures on purpose. `WEIGHTS` holds the small bundled models, whose video model is
a HunyuanVideo pipeline. A prepared copy is a 16-bit copy of a model's part, stored inside the model's folder.
"""

import io
import json
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from magicid.backbones import check_folder, faster
from magicid.inspection.onnx_shapes import onnx_shapes
from magicid.published import fetch, hub, packs
from magicid.published.sources import Source

from magicid import recipe, storage
from magicid.errors import BackboneError
from magicid.models import prepared
from magicid.models.inspection.files import Files
from magicid.training.loop import Progress
from magicid.world.build import WEIGHTS
from tests.training.tiny_backbone import tiny_transformer


def test_a_prepared_copy_is_found_from_a_folder_or_its_listing(tmp_path):
    part = "transformer"
    dtype = torch.bfloat16
    copy = prepared.subfolder(part, dtype)
    model = tiny_transformer()
    model.save_pretrained(tmp_path / part)
    (tmp_path / "model_index.json").write_text(json.dumps({part: ["diffusers", type(model).__name__]}))
    assert prepared.load_part(folder=tmp_path, part=part, dtype=dtype) is None
    assert prepared.weights_folder(tmp_path, part, dtype, {}) == tmp_path / part

    model.to(dtype).save_pretrained(tmp_path / copy)
    files = Files.at(tmp_path)
    names = prepared.model_files(files, part) + prepared.model_files(files=files, folder=copy)
    hashes = prepared.hashes(files, names)
    assert len(hashes) == 4
    assert hashes[names[0]] == storage.sha256_bytes((tmp_path / names[0]).read_bytes())
    manifest = prepared.Manifest(sha256=hashes, rounded=[])
    (tmp_path / copy / prepared.MANIFEST).write_text(manifest.model_dump_json())

    assert prepared.current_manifest(Files.at(tmp_path), part, dtype) == manifest
    assert prepared.part_class(files, part) is type(model)
    assert prepared.load_part(tmp_path, part, dtype).dtype == dtype
    assert prepared.weights_folder(tmp_path, part, dtype, model.state_dict()) == tmp_path / copy


def test_a_folder_is_checked_against_a_pipeline_class():
    check_folder(WEIGHTS / "video", "HunyuanVideoPipeline")
    with pytest.raises(BackboneError, match="WanPipeline"):
        check_folder(WEIGHTS / "video", pipeline_class="WanPipeline")


def test_a_source_is_sized_and_checked(tmp_path, monkeypatch):
    monkeypatch.setattr(packs, "size", lambda url: 7)
    kind = recipe.load("face-world").backbone.kind
    source = Source("model", "backbone.path", "MIT", "", "memory://models", "model.zip", kind)
    assert (source.faces, source.file, source.kind) == ((), "model.zip", kind)
    assert fetch.size(source) == 7
    assert fetch.is_whole(source, WEIGHTS / "video")
    assert not fetch.is_whole(source, tmp_path)


@pytest.mark.parametrize("licence", [(), ("MIT",)])
def test_a_download_accepts_the_folder_of_an_earlier_attempt(licence, tmp_path, monkeypatch):
    monkeypatch.setattr(
        hub, "list_model_files", lambda repository: hub.Snapshot(repository, "commit", {"config.json": 2})
    )
    monkeypatch.setattr(hub, "download", lambda snapshot, folder: (folder / "config.json").write_text("{}"))
    with mock.patch.object(fetch, "_write_record") as write_record:
        fetch.from_hub("owner/model", tmp_path, tmp_path / "before", *licence)
    write_record.assert_called_once_with(tmp_path, "owner/model", "commit", "".join(licence))
    assert fetch.size(Source("model", "key", "MIT", "owner/model")) == (tmp_path / "config.json").stat().st_size


def test_the_shapes_of_an_onnx_model_are_read():
    data = (WEIGHTS / "identity/recognizer.onnx").read_bytes()
    assert onnx_shapes(io.BytesIO(data), len(data)) == ((0, 3, 112, 112), 1)
    with pytest.raises(ValueError, match="ONNX"):
        onnx_shapes(io.BytesIO(data), 1000)


def test_speed_settings_are_applied_one_at_a_time():
    model = tiny_transformer()
    faster.set_attention(model, "native")
    with pytest.raises(BackboneError):
        faster.set_attention(model, "no_such_backend")
    faster.store_in_8_bits(model)
    assert torch.float8_e4m3fn in {parameter.dtype for parameter in model.parameters()}


@pytest.mark.parametrize(("checkpointing", "expected"), [(True, [[1], [2]]), (False, [[1, 2]])])
def test_a_batch_is_split_into_micro_batches(checkpointing, expected):
    progress = SimpleNamespace(trainer=recipe.Trainer(gradient_checkpointing=checkpointing))
    assert list(Progress.micro_batches(progress, [1, 2])) == expected
