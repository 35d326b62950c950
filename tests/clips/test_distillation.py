"""Tests fast mode, which samples in a few steps with a distillation LoRA, in recipes, runs and `magicid generate`.

A pass is one call of the transformer. `repository.quality` sets the mode of the clips for preference training, and
`evaluation.quality` that of the evaluation clips. `reference_latents` samples a fast clip with an independent loop,
from (adapter, scale) pairs, a prompt and a seed.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from unittest.mock import MagicMock

import pytest
import torch
from typer.testing import CliRunner

from magicid import adapters, api, recipe, schema, storage
from magicid.cli import app
from magicid.clips import distillation, wanted
from magicid.clips.generation import Generator
from magicid.clips.mp4 import decode_mp4, encode_mp4
from magicid.errors import BackboneError, RecipeError, StorageError
from magicid.models.backbones import base_sha256, load_backbone
from magicid.operations.check import check
from magicid.operations.planning import _fitting, _memory
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.needed_models import model_locations
from magicid.operations.planning.sizes import published_sizes, sizes
from magicid.runs.directory import Run
from tests.clips.stored_recipe import STORED_RECIPE
from tests.commands import magicid
from tests.distillation import reference_latents, with_fast, write_stand_in
from tests.models.backbones.random_loras import published_lora
from tests.tiny_models import tiny_folder, tiny_recipe

PROMPTS = [schema.Prompt("p", "a {class_word} jumps", "heldout")]
ADA, ADAPTER = schema.Identity("ada", "t", [], "man"), wanted.AdapterFile("adapter.safetensors", "a" * 64)
BOTH = {"evaluation.quality": "both", "evaluation.clips": 1}


@pytest.fixture(scope="module")
def wan(tmp_path_factory):
    """Return the recipe of a tiny Wan model, with a random distillation LoRA of rank 8."""
    folder = tmp_path_factory.mktemp("wan")
    return with_fast(tiny_recipe("wan-480p", tiny_folder("wan-480p", folder / "model")), folder / "lora")


def evaluated(settings, adapter=ADAPTER, method="hpo", kind=schema.EVALUATION_CLIP):
    """Return the requests for ada's evaluation clips, without generating them."""
    return wanted.evaluation_clips(settings, "b" * 64, PROMPTS, "man", method, ADA, adapter, 7, kind)


@pytest.mark.parametrize(("name", "passes"), [("wan-480p", (100, 4)), ("wan22-480p", (80, 4)), ("wan22-5b", (100, 3))])
def test_the_wan_recipes_have_a_fast_mode_that_runs_do_not_need(name, passes):
    shipped = recipe.load(name)
    assert (shipped.passes("standard"), shipped.passes("fast")) == passes
    assert "fast.lora" not in model_locations(shipped)
    assert model_locations(recipe.load(name, BOTH))["fast.lora"] == shipped.fast.lora


def test_a_model_without_a_published_lora_has_no_fast_mode():
    small = recipe.load("wan-480p", {"backbone.path": "models/Wan2.1-T2V-1.3B-Diffusers"})
    for settings in (small, recipe.load("hunyuan-480p"), recipe.load("face-world")):
        with pytest.raises(RecipeError, match="has no fast mode"):
            settings.sampling_for("fast")


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"fast.noise_levels": [1000, 750]}, "must begin with 1"),
        ({"fast.noise_levels": [1, 0.5, 0.5]}, "decrease"),
        ({"fast.noise_levels": [1, 0.5, 0]}, "stay above 0"),
        ({"fast.noise_levels": []}, "must begin with 1"),
        ({"fast.lora": "hf://Kijai/WanVideo_comfy"}, "not a Hub repository"),
        ({"fast.lora": "", "repository.quality": "fast"}, "repository.quality asks for fast clips"),
    ],
)
def test_impossible_settings_are_rejected(overrides, message):
    with pytest.raises(RecipeError, match=message):
        recipe.load("wan-480p", overrides)


def test_a_run_from_before_fast_mode_keeps_its_hash_and_gains_fast_mode():
    stored = recipe.from_toml(STORED_RECIPE, "stored")
    assert stored.content_sha256.startswith("4afb6cf5ba6e"), "the hash that release 6610c1e computes"
    assert stored.fast.lora == "models/Wan2.1-Distill-Loras"
    assert stored.with_overrides({"fast.lora": "elsewhere"}).changes(stored) == []


def test_only_the_clips_that_opt_in_change_their_ids():
    def ids(**overrides):
        settings = recipe.load("wan-480p", {"evaluation.clips": 1, **overrides})
        trained = wanted.trained_clips(settings, "b" * 64, PROMPTS, ADA, ADAPTER)[0]
        return trained.clip_id, *(clip.clip_id for clip in evaluated(settings))

    pair, standard = ids()
    assert ids(**BOTH)[:2] == ids(**{"fast.shift": 2}) == (pair, standard)
    fast = ids(**BOTH)[2]
    assert ids(**{"evaluation.quality": "fast"}) == (pair, fast)
    fast_pair, unchanged = ids(**{"repository.quality": "fast"})
    assert unchanged == standard
    others = [ids(**BOTH, **{key: value})[2] for key, value in (("fast.shift", 2), ("fast.sha256", "c" * 64))]
    assert len({pair, standard, fast, fast_pair, *others}) == 6
    assert ids(**BOTH, **{"fast.sha256": "c" * 64, "fast.lora": "moved"})[2] == others[1]

    both = recipe.load("wan-480p", BOTH)
    assert [clip.method for clip in evaluated(both)] == ["hpo", "hpo_fast"]
    assert len(evaluated(both, None, "base")) == len(evaluated(both, kind=schema.CURVE_CLIP)) == 1


def test_costs_count_the_passes_of_each_mode():
    settings = recipe.load("wan-480p", {"repository.quality": "fast", "repository.frames": 0})
    costs = Costs(settings, published_sizes(settings))
    counted = [costs.clip(schema.TRAINED_CLIP), costs.clip(), costs.clip(quality="fast"), costs.video("fast")]
    assert [flops / costs.forward().total for flops in counted] == pytest.approx([4, 100, 4, 4])


def test_a_run_generates_both_modes(wan, tmp_path):
    settings = distillation.pin_lora_hash(wan.with_overrides(BOTH))
    run = Run(str(tmp_path))
    state = published_lora(settings)
    digest = storage.write_bytes(run.path(ADAPTER.uri), adapters.to_bytes(state, 4, 8))
    made = Generator(settings, run, job="1").make(evaluated(settings, replace(ADAPTER, sha256=digest)))
    standard, fast = (torch.from_numpy(storage.read_arrays(run.path(clip.latents_uri))["latents"]) for clip in made)
    torch.testing.assert_close(fast, reference_latents(wan, [(state, 2)], "a man jumps", 1000)[0], atol=5e-5, rtol=0)
    plain = load_backbone(wan)
    plain.load_adapter(state)
    assert torch.equal(standard, plain.sample(["a man jumps"], [1000])[0])


def test_a_run_with_fast_clips_does_not_resume_with_another_lora(wan, tmp_path):
    assert distillation.pin_lora_hash(wan) == wan
    requested = with_fast(wan.with_overrides(BOTH), tmp_path / "lora")
    run = Run(str(tmp_path / "run"))
    run.open(distillation.pin_lora_hash(requested), "b" * 64)
    run.open(distillation.pin_lora_hash(run.recipe()), "b" * 64)
    write_stand_in(wan, tmp_path / "lora", seed=1)
    with pytest.raises(BackboneError, match=r"but fast\.sha256 is"):
        distillation.pin_lora_hash(run.recipe())
    with pytest.raises(StorageError, match=r"fast\.sha256"):
        run.open(distillation.pin_lora_hash(requested), "b" * 64)


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (["high"], "only one safetensors file"),
        (["a", "b"], "do not say which expert"),
        (["high", "low", "other"], "holds 3 safetensors files"),
        (["high", "low-damaged"], "is damaged"),
    ],
)
def test_a_folder_must_hold_one_intact_file_for_each_expert(wan, tmp_path, names, message):
    for name in names:
        file = shutil.copy(f"{wan.fast.lora}/high_noise.safetensors", tmp_path / f"{name}.safetensors")
        if "damaged" in name:
            file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(BackboneError, match=message):
        distillation.check(recipe.load("wan22-480p", {"fast.lora": str(tmp_path)}))


def test_check_warns_of_a_missing_lora_unless_the_run_needs_it(wan):
    def levels(overrides):
        return [finding.level for finding in check(wan.with_overrides(overrides)) if finding.subject == "fast.lora"]

    missing = {"fast.lora": "models/Wan2.1-Distill-Loras"}
    assert (levels({}), levels(missing), levels(missing | BOTH)) == (["ok"], ["warning"], ["error"])


@pytest.mark.parametrize(
    ("name", "gpu_gib", "experts"), [("wan22-5b", 22, 1), ("wan-480p", 44, 1), ("wan22-480p", 79, 2)]
)
def test_the_lora_is_in_the_memory_estimates_and_fits_the_documented_gpus(name, gpu_gib, experts):
    both = recipe.load(name, BOTH)
    size = published_sizes(both)
    without = both.without_fast_mode()
    two_copies_gib = 2 * experts * 631_344_264 / _memory.GIB  # The size of the published file for Wan 2.1.
    for estimate in (_memory.sampling_memory, lambda *model: _memory.replica_memory(*model, _memory.Replica())):
        assert two_copies_gib <= estimate(both, size).total - estimate(without, size).total <= 1.1 * two_copies_gib
    for fit, plain in zip(*(_fitting.fit_job_and_endpoint(settings, size, gpu_gib) for settings in (both, without))):
        assert (fit.fits, fit.lossy) == (True, plain.lossy)


def test_the_size_of_a_local_lora_is_read_from_its_file(wan):
    assert sizes(wan).distillation_parameters == 2 * 8 * (8 * (24 + 24) + 2 * (24 + 32))  # blocks * rank * widths


def test_generate_makes_a_fast_video_with_an_existing_adapter(wan, tmp_path):
    run = Run(str(tmp_path / "run"))
    state = published_lora(wan)
    out = str(tmp_path / "ada.mp4")
    run.open(wan.with_overrides({"fast.lora": "models/Wan2.1-Distill-Loras"}), base_sha256(wan))
    manifest = adapters.AdapterManifest(base_sha256(wan), "", 4, 8, owner="t", consent="form")
    adapters.publish(run.location, "ada", adapters.to_bytes(state, 4, 8), manifest)
    command = ["generate", run.location, "ada", "a man jumps", "--out", out, "--device", "cpu", "--quality", "fast"]

    rejected = CliRunner().invoke(app, command)
    assert rejected.exit_code == 2
    assert "magicid models fetch --recipe wan-480p" in " ".join(rejected.stderr.split())
    assert CliRunner().invoke(app, [*command, f"--fast.lora={wan.fast.lora}"]).exit_code == 0
    frames = load_backbone(wan, parts=("vae",)).decode(reference_latents(wan, [(state, 2)], "a man jumps", 0))[0]
    expected = decode_mp4(encode_mp4(frames, 16))[0]
    actual = decode_mp4(storage.read_bytes(out))[0]
    assert abs(expected.astype(int) - actual).mean() < 0.5


@pytest.mark.parametrize(
    ("by_default", "options", "quality"),
    [
        (False, {}, "standard"),
        (True, {}, "fast"),
        (True, {"quality": "standard"}, "standard"),
        (True, {"sampling.steps": 3}, "standard"),
        (True, {"sampling.steps": 3, "quality": "fast"}, "fast"),
    ],
)
def test_generate_defaults_to_the_recipes_mode(wan, tmp_path, monkeypatch, by_default, options, quality):
    run = Run(str(tmp_path / "run"))
    run.open(wan.with_overrides({"evaluation.quality": "fast", "fast.by_default": by_default}), base_sha256(wan))
    manifest = adapters.AdapterManifest(base_sha256(wan), "", 4, 8, owner="t", consent="form")
    adapters.publish(run.location, "ada", adapters.to_bytes(published_lora(wan), 4, 8), manifest)
    maker = MagicMock()
    maker.return_value.make.return_value.mp4 = b"video"
    monkeypatch.setattr("magicid.videos._generation.maker.VideoMaker", maker)

    out = tmp_path / "ada.mp4"
    flags = [f"--{key}={value}" for key, value in options.items()]
    magicid("generate", run.location, "ada", "a man jumps", "--out", out, "--device", "cpu", *flags)
    arguments = {"overrides": {key: value for key, value in options.items() if key != "quality"}}
    arguments |= {key: value for key, value in options.items() if key == "quality"}
    api.generate(run.location, "ada", "a man jumps", out, device="cpu", **arguments)
    assert [call.args[0].request.quality for call in maker.return_value.make.call_args_list] == [quality, quality]
