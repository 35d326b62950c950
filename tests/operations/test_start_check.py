"""`magicid check` and a starting job report every file and setting that a GPU recipe would first use after SFT.

The recipe is `wan-480p-fast` with scaled-down models. docs/recipes.md lists the same files and settings.
"""

import io
import json
import shutil
from pathlib import Path

import onnx
import pytest
import safetensors.torch
import torch
from rich.console import Console
from transformers import SiglipConfig, SiglipImageProcessor, SiglipModel, SiglipProcessor
from typer.testing import CliRunner

from magicid import recipe, storage
from magicid.cli import app
from magicid.clips import distillation
from magicid.errors import MagicIDError
from magicid.models import lora_formats
from magicid.models.locations import resolve
from magicid.operations.check import check
from magicid.rewards.base import Reward
from magicid.runs.directory import Run
from magicid.world.text_encoders import clip_tokenizer
from ray_jobs import customize, pilot
from tests.distillation import write_stand_in
from tests.fake_gpus import fake_gpus  # noqa: F401
from tests.published_distillation import write_and_merge
from tests.rewards.folders import identity_folder, motion_folder, semantics_folder
from tests.tiny_models import tiny_folder, tiny_recipe, wan_transformer

LORA = "lora.safetensors"
WEIGHTS = "model.safetensors"
WORLD_NETWORKS = ("pose", "traits", "classifier")


class ChecksPassedError(Exception):
    """Ends a job's start at its first step that needs a cluster."""


class Unloadable(Reward):
    name = "unloadable"

    def setup(self):
        raise FileNotFoundError("its table of colours")

    def score(self, frames, prompt, fps):
        return 0.0


def siglip_folder(folder):
    tokenizer = clip_tokenizer(["a", "person", "nods"])
    layers = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    text = {**layers, "vocab_size": len(tokenizer), "max_position_embeddings": 12, "projection_size": 16}
    config = SiglipConfig(text_config=text, vision_config={**layers, "image_size": 32, "patch_size": 8})
    SiglipModel(config).save_pretrained(folder)
    SiglipProcessor(SiglipImageProcessor(size={"height": 32, "width": 32}), tokenizer).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """Return a usable folder for each recipe key that names a model."""
    root = tmp_path_factory.mktemp("start")
    write_and_merge(wan_transformer(), root / "lora" / LORA)
    return {
        "backbone.path": tiny_folder("wan-480p", root / "wan"),
        "fast.lora": root / "lora",
        "rewards.identity": identity_folder(root / "faces"),
        "rewards.motion": motion_folder(root / "raft"),
        "rewards.semantics": semantics_folder(root / "vlm"),
        "evaluation.identity": identity_folder(root / "other-faces"),
        "evaluation.motion": motion_folder(root / "other-raft"),
        "evaluation.clip": siglip_folder(root / "siglip"),
        **{f"evaluation.{name}": resolve(f"world:{name}") for name in WORLD_NETWORKS},
    }


@pytest.fixture(scope="module")
def wan22(tmp_path_factory):
    root = tmp_path_factory.mktemp("experts")
    chosen = bundled("wan22-480p", tiny_folder("wan22-480p", root / "wan"), {"fast.lora": root / "lora"})
    write_stand_in(chosen, root / "lora")
    return chosen


def bundled(name, backbone, changes):
    """Return a recipe whose other models are the package's own, which the start does not load."""
    world = {"rewards.identity": "world:identity", "rewards.motion": "world:motion", "evaluation.identity": ""}
    changes = {key: str(value) if isinstance(value, Path) else value for key, value in changes.items()}
    return tiny_recipe(name, backbone, **world | {"rewards.semantics": "world:prompt"} | changes)


def fast_recipe(models, changes=None):
    return bundled("wan-480p-fast", models["backbone.path"], {"fast.lora": models["fast.lora"]} | (changes or {}))


def start_job(chosen, out):
    """Start a job until it needs the cluster, and return what it has printed. Raises the start's error."""

    def stop(*_):
        raise ChecksPassedError

    console = Console(file=io.StringIO(), width=400)
    with pytest.MonkeyPatch.context() as patches, pytest.raises(ChecksPassedError):  # noqa: PT012
        patches.setattr(customize, "fit_to_cluster", stop)
        with customize.open_run(chosen, "people.csv", str(out), console):
            pass
    return console.file.getvalue()


def findings(chosen, level, out=None):
    found = check(chosen, out and str(out), cpus=32, gpu_gib=80)
    return {finding.subject: finding for finding in found if finding.level == level}


def assert_rejected(chosen, tmp_path, subject, text):
    finding = findings(chosen, "error")[subject]
    assert text in finding.problem
    assert finding.action
    with pytest.raises(MagicIDError) as error:
        start_job(chosen, tmp_path / "run")
    assert text in error.value.problem
    assert error.value.action
    assert not (tmp_path / "run").exists(), "the run is bound to nothing"


def edit_tensors(name, edit):
    def damage(folder):
        tensors = safetensors.torch.load((folder / name).read_bytes())
        safetensors.torch.save_file(edit(tensors), folder / name)

    return damage


def without_last(name):
    return edit_tensors(name, lambda tensors: dict(sorted(tensors.items())[:-1]))


def filled(name, value, part=""):
    def fill(tensors):
        chosen = [key for key, tensor in tensors.items() if part in key and tensor.is_floating_point()]
        return tensors | {key: torch.full_like(tensors[key], value) for key in chosen}

    return edit_tensors(name, fill)


def edit_json(name, edit):
    def damage(folder):
        content = json.loads((folder / name).read_text())
        edit(content)
        (folder / name).write_text(json.dumps(content))

    return damage


def truncated(name):
    return lambda folder: (folder / name).write_bytes((folder / name).read_bytes()[:-10])


def unknown_operator(folder):
    model = onnx.load(folder / "recognizer.onnx")
    model.graph.node[0].op_type = "Unknown"
    onnx.save(model, folder / "recognizer.onnx")


def wider_lora(folder):
    write_and_merge(wan_transformer(heads=4), folder / LORA)


def renamed(old, new):
    return edit_tensors(LORA, lambda tensors: {key.replace(old, new): tensor for key, tensor in tensors.items()})


WRONG_HEADERS = {
    "wider": (wider_lora, "does not fit the layer's weight"),
    "deeper": (renamed("blocks.1.", "blocks.7."), "is for a larger model"),
    "other layers": (renamed("self_attn", "mixer"), "has no layer for"),
    "another method": (renamed("lora_up.weight", "lokr_w1"), "is a LoKr"),
    "half a layer": (without_last(LORA), "is incomplete"),
    "integers": (
        edit_tensors(LORA, lambda tensors: {key: t.to(torch.int8) for key, t in tensors.items()}),
        "quantized",
    ),
    "truncated": (truncated(LORA), "is damaged"),
}
DAMAGES = {
    **{f"LoRA: {name}": ("fast.lora", *damage) for name, damage in WRONG_HEADERS.items()},
    "LoRA: NaN": ("fast.lora", filled(LORA, torch.nan, "blocks.1.ffn.0.lora_up"), "not finite"),
    "LoRA: zeros": ("fast.lora", filled(LORA, 0, "lora_up"), "all zeros"),
    "recogniser": ("rewards.identity", unknown_operator, "not an insightface folder"),
    "RAFT: tensor": ("rewards.motion", without_last(WEIGHTS), "Missing key"),
    "RAFT: NaN": ("rewards.motion", filled(WEIGHTS, torch.nan, "flow_head"), "non-finite flow"),
    "RAFT: size": (
        "rewards.motion",
        edit_json("config.json", lambda config: config.update(architecture="raft_large")),
        "cannot load the motion model",
    ),
    "VLM: tensor": ("rewards.semantics", without_last(WEIGHTS), "weights lack 1 tensors"),
    "VLM: size": (
        "rewards.semantics",
        edit_json("config.json", lambda config: config["text_config"].update(intermediate_size=48)),
        "but config.json describes",
    ),
    "VLM: tokenizer": ("rewards.semantics", truncated("tokenizer.json"), "cannot load the vision-language model"),
    "metric's recogniser": ("evaluation.identity", unknown_operator, "not an insightface folder"),
    "metric's RAFT": ("evaluation.motion", without_last(WEIGHTS), "Missing key"),
    "CLIP: tensor": ("evaluation.clip", without_last(WEIGHTS), "weights lack 1 tensors"),
    "CLIP: processor": (
        "evaluation.clip",
        edit_json("processor_config.json", lambda config: config["image_processor"].update(size=[64, 64])),
        "fails on a test clip",
    ),
    **{name: (f"evaluation.{name}", without_last(WEIGHTS), "cannot load the") for name in WORLD_NETWORKS},
}


def test_undamaged_models_pass(models, tmp_path):
    chosen = fast_recipe(models, models)
    assert findings(chosen, "error") == {}
    assert "warning" not in start_job(chosen, tmp_path / "run")


@pytest.mark.parametrize(("key", "damage", "text"), DAMAGES.values(), ids=DAMAGES)
def test_a_damaged_or_mismatched_model_is_rejected(models, tmp_path, key, damage, text):
    folder = shutil.copytree(models[key], tmp_path / "model")
    damage(folder)
    assert_rejected(fast_recipe(models, {key: folder}), tmp_path, key, text)


@pytest.mark.skipif(not hasattr(torch.jit, "save"), reason="this torch has no TorchScript")
@pytest.mark.filterwarnings("ignore:`torch.jit:FutureWarning")
def test_another_network_in_place_of_i3d_is_rejected(models, tmp_path):
    (tmp_path / "i3d").mkdir()
    torch.jit.save(torch.jit.trace(torch.nn.Linear(2, 2), torch.zeros(2)), str(tmp_path / "i3d/i3d_torchscript.pt"))
    chosen = fast_recipe(models, {"evaluation.video": tmp_path / "i3d"})
    assert_rejected(chosen, tmp_path, "evaluation.video", "fails on a test clip")


@pytest.mark.parametrize(
    ("changes", "subject", "text"),
    [
        ({"evaluation.motion": "world:motion"}, "evaluation.motion", "the reward's own network"),
        ({"evaluation.identity": "world:identity"}, "evaluation.identity", "the reward's own network"),
        ({"evaluation.vbench": "raft-things.pth"}, "evaluation.vbench", "there is no file"),
        ({"fast.sha256": "0" * 64}, "fast.lora", "but fast.sha256 is 000"),
        ({"rewards.extra": [f"{__name__}:Unloadable"]}, "rewards.extra", "its table of colours"),
    ],
)
def test_a_wrong_setting_is_rejected(models, tmp_path, changes, subject, text):
    assert_rejected(fast_recipe(models, changes), tmp_path, subject, text)


def test_a_recogniser_that_the_face_loss_cannot_run_is_rejected(models, tmp_path, monkeypatch):
    monkeypatch.setattr("magicid.rewards.recogniser.OPERATORS", {})
    chosen = fast_recipe(models, {"rewards.identity": models["rewards.identity"]})
    assert_rejected(chosen, tmp_path, "face-identity loss", "cannot run in torch")


def test_a_missing_attention_package_is_an_error_only_beside_a_gpu(models, tmp_path, fake_gpus):  # noqa: F811
    chosen = fast_recipe(models, {"backbone.attention": "sage"})
    fake_gpus()
    assert "warning backbone.attention: sage needs the package" in start_job(chosen, tmp_path / "run")
    fake_gpus("NVIDIA H100, 81559, 9.0")
    assert_rejected(chosen, tmp_path, "backbone.attention", "sageattention")


@pytest.mark.parametrize("name", WRONG_HEADERS)
def test_a_lora_in_a_bucket_is_rejected_by_its_header_without_a_download(models, tmp_path, monkeypatch, name):
    damage, text = WRONG_HEADERS[name]
    folder = shutil.copytree(models["fast.lora"], tmp_path / "lora")
    damage(folder)
    location = f"memory://bucket/{tmp_path.name}"
    storage.write_bytes(f"{location}/{LORA}", (folder / LORA).read_bytes())
    monkeypatch.setattr("magicid.models.download.cache.local_copy", lambda _: pytest.fail("it was downloaded"))
    assert_rejected(fast_recipe(models, {"fast.lora": location}), tmp_path, "fast.lora", text)


def test_a_lora_is_fitted_to_a_model_in_a_bucket(models, tmp_path):
    location = f"memory://bucket/{tmp_path.name}"
    storage.write_bytes(
        f"{location}/transformer/config.json", (models["backbone.path"] / "transformer/config.json").read_bytes()
    )
    assert distillation.fit(fast_recipe(models, {"backbone.path": location})) == []


def test_the_headers_give_the_names_and_shapes_that_reading_gives(models):
    arguments = [str(models["fast.lora"] / LORA)], fast_recipe(models)
    outline = lora_formats.read(*arguments, only_headers=True)
    whole = lora_formats.read(*arguments)
    assert all(tensor.is_meta for tensor in outline.tensors.values())
    assert {key: t.shape for key, t in outline.tensors.items()} == {key: t.shape for key, t in whole.tensors.items()}


def test_the_low_noise_experts_file_is_checked_too(wan22, tmp_path):
    folder = shutil.copytree(wan22.fast.lora, tmp_path / "lora")
    filled("low_noise.safetensors", torch.inf)(folder)
    assert_rejected(
        wan22.with_overrides({"fast.lora": str(folder), "evaluation.quality": "fast"}),
        tmp_path,
        "fast.lora",
        "low_noise.safetensors",
    )


def test_a_wrong_lora_that_the_run_does_not_need_gets_a_warning(models, tmp_path):
    wider_lora(tmp_path / "lora")
    chosen = bundled("wan-480p", models["backbone.path"], {"fast.lora": tmp_path / "lora"})
    assert "does not fit" in findings(chosen, "warning")["fast.lora"].problem
    assert "does not fit" in start_job(chosen, tmp_path / "run")
    assert not pilot._check_fast_lora(chosen)
    assert "warning" not in start_job(chosen.with_overrides({"fast.lora": str(tmp_path / "none")}), tmp_path / "run")


@pytest.mark.parametrize(
    ("name", "exit_code"), [("wan-480p-fast", 2), pytest.param("wan-480p", 0, marks=pytest.mark.slow)]
)
def test_rehearse_fits_the_lora_to_the_published_model_if_that_is_missing(
    models, tmp_path, monkeypatch, name, exit_code
):
    monkeypatch.chdir(tmp_path)
    small = ["--sampling.height=32", "--sampling.width=32", "--sampling.frames=9", "--part", "mp4"]
    result = CliRunner().invoke(app, ["rehearse", "--recipe", name, f"--fast.lora={models['fast.lora']}", *small])
    assert result.exit_code == exit_code
    assert "does not fit the layer's weight (5120" in " ".join(result.output.split())
    assert (tmp_path / "rehearsal.jsonl").exists() == (exit_code == 0)


@pytest.mark.parametrize(
    "changes",
    [
        {"fast.noise_levels": [1, 0.938, 0.833, 0.625]},  # These are the shipped levels after the shift.
        {"fast.noise_levels": [1]},
        {"sampling.steps": 2},
        {"repository.sampling_steps": 2},
        {"stills.steps": 2, "stills.times": 1},
    ],
)
def test_a_schedule_without_a_step_for_an_expert_is_rejected_only_for_a_new_run(wan22, tmp_path, changes):
    chosen = wan22.with_overrides(changes)
    key = next(iter(changes))
    assert_rejected(chosen, tmp_path, key, "the low-noise expert gets no step")
    action = findings(chosen, "error")[key].action
    assert ("lower fast.shift" if key.startswith("fast.") else f"raise {key}, or lower sampling.shift") in action
    Run(str(tmp_path / "run")).open(chosen, "base")
    assert key in findings(chosen, "warning", tmp_path / "run")
    assert f"warning {key}: the low-noise expert" in start_job(chosen, tmp_path / "run")


def test_the_schedules_are_checked_against_the_models_own_boundary(wan22, tmp_path):
    assert findings(wan22, "error") == {}
    folder = shutil.copytree(wan22.backbone.path, tmp_path / "model")
    edit_json("model_index.json", lambda index: index.update(boundary_ratio=0.7))(folder)
    errors = findings(wan22.with_overrides({"backbone.path": str(folder)}), "error")
    assert list(errors) == ["sampling.steps"], "fast mode's last step starts at 0.625, and the standard one at 0.857"


def test_the_shipped_schedules_reach_both_experts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert not any("expert" in finding.problem for finding in check(recipe.load("wan22-480p")))
