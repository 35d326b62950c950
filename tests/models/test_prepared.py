"""The 16-bit copy of a float32 model loads the same weights, and any doubt about it leads back to the original."""

import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
from diffusers import WanTransformer3DModel
from typer.testing import CliRunner

from magicid import storage
from magicid.backbones import load_backbone
from magicid.cli import app
from magicid.models import prepared
from magicid.models.download.fetch import upload
from magicid.models.download.preparing import missing_copies
from magicid.models.locations import folder_sha256
from magicid.planning import downloads
from tests.tiny_models import tiny_folder, tiny_recipe, wan_transformer

COPY = "prepared/bfloat16/transformer"


def write_random_shards(folder):
    """Norms start as ones, which would survive any rounding."""
    transformer = wan_transformer()
    for weight in transformer.parameters():
        weight.data.normal_()
    shutil.rmtree(folder)
    transformer.save_pretrained(folder, max_shard_size="30KB")


@pytest.fixture
def wan(tmp_path, monkeypatch):
    monkeypatch.setenv("MAGICID_MODEL_CACHE", str(tmp_path / "cache"))
    write_random_shards(tiny_folder("wan-480p", tmp_path / "wan") / "transformer")
    return tmp_path / "wan"


def in_16_bits(folder, name="wan-480p", dtype="bfloat16"):
    return tiny_recipe(name, folder, backbone__dtype=dtype)


def prepare(recipe):
    copies = missing_copies(recipe, recipe.backbone.path)
    for copy in copies:
        copy.write()
    return [copy.part for copy in copies]


def load(recipe):
    """Return all tensors of the pipeline, and the parts that came from a copy."""
    components = load_backbone(recipe).pipeline.components
    modules = torch.nn.ModuleDict({name: part for name, part in components.items() if hasattr(part, "state_dict")})
    copied = {name for name, module in modules.items() if "/prepared/" in str(module.config._name_or_path)}
    return modules.state_dict() | dict(modules.named_buffers()), copied


def assert_same_bits(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "dtype", "parts"),
    [
        ("wan-480p", "bfloat16", ["transformer", "text_encoder"]),
        ("wan-480p", "float16", ["transformer", "text_encoder"]),
        ("wan-480p", "float32", []),
        ("hunyuan-480p", "bfloat16", ["transformer", "text_encoder", "text_encoder_2"]),
    ],
)
def test_the_copy_loads_the_same_bits_and_keeps_the_models_hash(wan, tmp_path, name, dtype, parts):
    folder = wan if name == "wan-480p" else tiny_folder(name, tmp_path / name)
    recipe = in_16_bits(folder, name, dtype)
    (expected, _), sha256 = load(recipe), folder_sha256(folder, ("transformer", "vae"))
    assert (prepare(recipe), prepare(recipe)) == (parts, [])
    weights, copied = load(recipe)
    assert_same_bits(weights, expected)
    assert (copied, folder_sha256(folder, ("transformer", "vae"))) == (set(parts), sha256)


def test_a_trainer_switches_to_the_copy_of_the_second_expert(tmp_path):
    recipe = in_16_bits(tiny_folder("wan22-480p", tmp_path), "wan22-480p")
    write_random_shards(tmp_path / "transformer_2")
    expected = load_backbone(recipe, parts=("transformer",), expert=1).transformer.state_dict()
    prepare(recipe)
    backbone = load_backbone(recipe, parts=("transformer",), expert=0)
    backbone.hold(1)
    assert_same_bits(backbone.transformer.state_dict(), expected)
    assert prepared.weights_folder(tmp_path, "transformer_2", torch.bfloat16, expected) == tmp_path / f"{COPY}_2"
    assert prepare(recipe) == [], "overwriting the loaded weights must not change their files"


FAULTS = {
    "interrupted": lambda shard: shard.with_name(prepared.MANIFEST).unlink(),
    "damaged manifest": lambda shard: shard.with_name(prepared.MANIFEST).write_text("{}"),
    "missing shard": Path.unlink,
    "truncated": lambda shard: shard.write_bytes(shard.read_bytes()[:-2]),
    "changed copy": lambda shard: shard.write_bytes(shard.read_bytes()[:-2] + b"xy"),
    "changed original": lambda shard: write_random_shards(shard.parents[3] / "transformer"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_faulty_copy_is_ignored_and_then_replaced(wan, fault, caplog):
    recipe = in_16_bits(wan)
    prepare(recipe)
    FAULTS[fault](min((wan / COPY).glob("*.safetensors")))
    expected, copied = load(recipe)
    assert (copied, "magicid models fetch" in caplog.text) == ({"text_encoder"}, True)
    assert prepare(recipe) == ["transformer"]
    weights, copied = load(recipe)
    assert_same_bits(weights, expected)
    assert "transformer" in copied


def test_a_second_fetch_keeps_a_finished_copy_and_removes_what_a_killed_one_left(wan):
    late, _ = missing_copies(in_16_bits(wan), wan)
    prepare(in_16_bits(wan))
    written = {file: file.stat().st_mtime_ns for file in (wan / COPY).iterdir()}
    storage.write_bytes(abandoned := wan / "prepared/.converting-killed/copy", b"half a shard")
    late.write()
    assert not abandoned.exists()
    assert {file: file.stat().st_mtime_ns for file in (wan / COPY).iterdir()} == written


def test_the_original_is_loaded_if_diffusers_starts_to_keep_more_in_float32(wan, monkeypatch):
    prepare(in_16_bits(wan))
    monkeypatch.setattr(WanTransformer3DModel, "_keep_in_fp32_modules", ["proj_out"])
    assert load(in_16_bits(wan))[1] == {"text_encoder"}


@pytest.mark.parametrize("is_partial", [False, True])
def test_a_node_receives_the_copy_of_a_model_in_an_object_store(wan, tmp_path, is_partial):
    location = f"memory://{tmp_path.name}/wan"
    upload(wan, location)
    recipe = in_16_bits(location)
    assert (prepare(recipe), prepare(recipe)) == (["transformer", "text_encoder"], [])
    if is_partial:
        storage.remove(f"{location}/{COPY}/{min((wan / 'transformer').glob('*.safetensors')).name}")
    weights, copied = load(recipe)
    assert_same_bits(weights, load(in_16_bits(wan))[0])
    assert ("transformer" in copied) != is_partial


def test_fetch_prepares_a_model_that_is_already_there_and_only_warns_about_a_full_disk(wan, monkeypatch):
    wanted = downloads.wanted
    monkeypatch.setattr(downloads, "wanted", lambda *arguments: wanted(*arguments)[:1])
    command = ["models", "fetch", "--recipe", "wan-480p", f"--backbone.path={wan}"]
    with mock.patch("shutil.disk_usage", return_value=mock.Mock(free=1000)):
        result = CliRunner().invoke(app, command)
    assert (result.exit_code, "only 1.0 kB are free" in result.output) == (0, True), result.output
    assert CliRunner().invoke(app, command).exit_code == 0
    assert load(in_16_bits(wan))[1] == {"transformer", "text_encoder"}
