"""The 16-bit copy of a float32 model loads the same weights, and any doubt about it leads back to the original.

`magicid models fetch` writes the copy to `prepared/` in the model's folder, so that workers read half as many bytes.
The tests use tiny models. Wan 2.2 has two transformers (experts), and `hold(n)` switches a trainer to expert n.
"""

import errno
import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
from diffusers import WanTransformer3DModel
from typer.testing import CliRunner

from magicid import storage
from magicid.cli import app
from magicid.errors import BackboneError
from magicid.models import prepared
from magicid.models.backbones import load_backbone
from magicid.models.contents import LocalContents
from magicid.models.download import partial_copy
from magicid.models.download.fetch import upload
from magicid.models.download.hash_record import HASHES
from magicid.models.download.preparing import missing_copies
from magicid.models.locations import base_sha256, folder_sha256, resolve
from magicid.operations.planning import disk_space, downloads
from magicid.recipe import load as load_recipe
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
    """Write the missing 16-bit copies, and return the names of their model parts."""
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
    (expected, _) = load(recipe)
    sha256 = folder_sha256(folder, ("transformer", "vae"))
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
    files = prepared.weight_files(LocalContents(tmp_path), "transformer_2", torch.bfloat16, expected)
    assert {file.parent for file in files} == {tmp_path / f"{COPY}_2"}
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


def in_bucket(folder, name="wan-480p"):
    """Upload a model with its copies, and return its recipe."""
    prepare(in_16_bits(folder, name))
    upload(folder, f"memory://{folder}")
    return in_16_bits(f"memory://{folder}", name)


def weights_on_node(recipe):
    folder = partial_copy.folder_of(recipe.backbone.path)
    return {str(file.parent.relative_to(folder)) for file in folder.rglob("*.safetensors")}


def forbid_hashing(monkeypatch):
    for name in ("sha256_file", "sha256_stream"):
        monkeypatch.setattr(storage, name, lambda file: pytest.fail(f"{file} was hashed"))


def test_a_node_copies_only_the_weights_that_it_loads_and_then_needs_no_bucket(wan, monkeypatch):
    recipe = in_bucket(wan)
    expected = base_sha256(in_16_bits(wan))
    forbid_hashing(monkeypatch)
    assert load_backbone(recipe, parts=("transformer",)).base_sha256 == expected
    assert weights_on_node(recipe) == {COPY}
    load(recipe)
    assert weights_on_node(recipe) == {COPY, "prepared/bfloat16/text_encoder", "vae"}
    storage.remove(recipe.backbone.path)
    assert load(recipe)[1] == {"transformer", "text_encoder"}


def test_a_node_gets_the_originals_when_it_needs_them(wan):
    recipe = in_bucket(wan)
    load(recipe)
    assert_same_bits(*(load(in_16_bits(location, dtype="float32"))[0] for location in (recipe.backbone.path, wan)))
    assert folder_sha256(resolve(recipe.backbone.path)) == folder_sha256(wan), "`resolve` still gives a whole folder"


def test_a_bucket_without_recorded_hashes_still_loads_the_copy(wan):
    recipe = in_bucket(wan)
    storage.remove(f"{recipe.backbone.path}/{HASHES}")
    assert load(recipe)[1] == {"transformer", "text_encoder"}
    assert base_sha256(recipe) == base_sha256(in_16_bits(wan))


def test_a_node_never_mixes_two_versions_of_a_model(wan):
    recipe = in_bucket(wan)
    load_backbone(recipe, parts=("transformer",))
    storage.write_bytes(f"{recipe.backbone.path}/vae/diffusion_pytorch_model.safetensors", b"another model")
    with pytest.raises(BackboneError, match="has changed since this node copied"):
        load(recipe)


@pytest.mark.usefixtures("wan")
def test_a_trainer_downloads_the_second_expert_when_it_switches(tmp_path):
    recipe = in_bucket(tiny_folder("wan22-480p", tmp_path / "wan22"), "wan22-480p")
    load_backbone(recipe, parts=("transformer",), expert=0).hold(1)
    assert weights_on_node(recipe) == {COPY, f"{COPY}_2"}


def test_stray_files_neither_outdate_a_copy_nor_are_loaded(wan):
    prepare(in_16_bits(wan))
    for folder in ("transformer", COPY):
        (wan / folder / "backup.safetensors").write_text("stray")
    files = prepared.weight_files(LocalContents(wan), "transformer", torch.bfloat16, {})
    assert files == sorted((wan / COPY).glob("diffusion*.safetensors"))


def fetch(folder, *options, free=2 * disk_space.RESERVE):
    """Run `magicid models fetch` for the video model alone, and return its output."""
    with (
        mock.patch.object(
            downloads, "list_recipe_models", return_value=downloads.list_recipe_models(in_16_bits(folder))[:1]
        ),
        mock.patch("shutil.disk_usage", return_value=mock.Mock(free=free)),
    ):
        result = CliRunner().invoke(
            app, ["models", "fetch", "--recipe=wan-480p", f"--backbone.path={folder}", *options]
        )
    assert result.exit_code == 0, result.output
    return result.output


def test_fetch_prepares_a_model_that_is_already_there_and_only_warns_about_a_full_disk(wan, monkeypatch):
    assert "only 1.0 kB are free" in fetch(wan, free=1000)
    assert "copy is skipped" in fetch(wan, free=disk_space.RESERVE + 1000)
    fetch(wan, "--no-copy")
    assert not (wan / "prepared").exists()
    assert "for the 16-bit copy, which --no-copy skips" in fetch(wan)
    forbid_hashing(monkeypatch)
    assert load(in_16_bits(wan))[1] == {"transformer", "text_encoder"}


def test_a_copy_that_meets_a_quota_frees_its_space(wan):
    with mock.patch("safetensors.torch.save_file", side_effect=OSError(errno.EDQUOT, "Disk quota exceeded")):
        assert "Disk quota exceeded" in fetch(wan)
    assert not (wan / COPY).exists()


@pytest.mark.parametrize(("text_gb", "copy_gb"), [(22, 14), (11, 3)])
def test_the_copy_is_estimated_from_the_float32_parts_of_a_listing(text_gb, copy_gb):
    """The copy halves each float32 part except the VAE. A text encoder of 11 GB already has 16 bits."""
    sizes = {"transformer/a": 6 * 10**9, "text_encoder/a": text_gb * 10**9, "vae/a": 10**9}
    assert disk_space.estimated_copy_size(load_recipe("wan-trial"), sizes) == copy_gb * 10**9


@pytest.mark.parametrize(("free", "disk", "warnings"), [(70, 60, 0), (69, 46, 1), (55, 46, 2)])
def test_the_copy_must_fit_beside_the_downloads_and_the_reserve(free, disk, warnings):
    """The downloads take 46 GB and the copy 14 GB, and 10 GB should stay free."""
    video, other, *_ = downloads.list_recipe_models(load_recipe("wan-trial"))
    with mock.patch("shutil.disk_usage", return_value=mock.Mock(free=free * 10**9)):
        budget = disk_space.budget({video: 29 * 10**9, other: 17 * 10**9}, video, 14 * 10**9)
    assert (budget.disk, len(budget.warnings)) == (disk * 10**9, warnings)
