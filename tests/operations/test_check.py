"""Tests `magicid check`, which reports whether a recipe's models, licences, hardware and storage are ready."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import constants

from magicid import recipe
from magicid.operations.check import Finding, check, licences
from magicid.operations.planning import _memory
from magicid.operations.planning.sizes import sizes
from tests.fake_gpus import fake_gpus  # noqa: F401
from tests.real_segmenter import stand_in_folder
from tests.rewards.folders import identity_folder, motion_folder, semantics_folder
from tests.tiny_models import tiny_hunyuan_folder, tiny_recipe, tiny_wan_folder

RESEARCH = "insightface: non-commercial research only"
# The package's own optical-flow model replaces RAFT, whose weights always get a licence warning.
FREE_FLOW = {"rewards.motion": "world:motion"}


def findings_for(findings: list[Finding], subject: str) -> list[Finding]:
    return [finding for finding in findings if finding.subject == subject]


def only(findings: list[Finding], subject: str) -> Finding:
    (finding,) = findings_for(findings, subject)
    return finding


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("check")
    return {
        "hunyuan-480p": tiny_hunyuan_folder(root / "h"),
        "wan-480p": tiny_wan_folder(root / "w"),
        "faces": identity_folder(root / "faces"),
        "other-faces": identity_folder(root / "other-faces"),
        "raft": motion_folder(root / "raft"),
        "sam": stand_in_folder(root / "sam"),
        "vlm": semantics_folder(root / "vlm"),
    }


def complete(folders: dict[str, Path], name: str, **changes: Any) -> recipe.Recipe:
    """Return a recipe whose model folders are all complete."""
    models = {
        "rewards__identity": str(folders["faces"]),
        "rewards__motion": str(folders["raft"]),
        "rewards__semantics": str(folders["vlm"]),
        "rewards__semantics_frames": 5,
        "sft__segmenter": str(folders["sam"]),
        "evaluation__identity": str(folders["other-faces"]),
    }
    return tiny_recipe(name, folders[name], **models, **changes)


@pytest.mark.parametrize("name", ["hunyuan-480p", "hunyuan-paper", "wan-480p"])
def test_each_missing_model_is_reported(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    findings = check(recipe.load(name))
    errors = {finding.subject: finding.problem for finding in findings if finding.level == "error"}
    keys = {"backbone.path", "rewards.identity", "rewards.motion", "rewards.semantics", "evaluation.identity"}
    assert set(errors) == (keys if name == "hunyuan-paper" else {*keys, "sft.segmenter"})
    assert recipe.load(name).rewards.identity in errors["rewards.identity"]
    assert all(finding.action for finding in findings if finding.level != "ok")


def test_rafts_weights_are_not_reported_as_free() -> None:
    (warning,) = licences(recipe.load("wan-480p"))
    assert warning.problem.startswith("terms to check: rewards.motion")
    assert "non-commercial" in warning.problem


@pytest.mark.parametrize("name", ["face-world", "wan-480p", "wan22-480p"])
def test_recipes_with_free_models_get_one_ok_licence_finding_first(name: str) -> None:
    first, *others = check(recipe.load(name, FREE_FLOW))
    assert first == Finding("ok", "licences", "every model may be used commercially", "")
    assert findings_for(others, "licences") == []


def test_wan22_5b_gets_a_licence_warning_for_its_distillation_lora() -> None:
    (warning,) = licences(recipe.load("wan22-5b", FREE_FLOW))
    assert (warning.level, warning.problem.split(" (")[0]) == ("warning", "terms to check: fast.lora")
    assert [finding.level for finding in licences(recipe.load("wan22-5b", FREE_FLOW | {"fast.lora": ""}))] == ["ok"]


def test_each_restricted_model_gets_a_licence_warning() -> None:
    (hunyuan,) = findings_for(check(recipe.load("hunyuan-480p", FREE_FLOW)), "licences")
    assert hunyuan.problem.startswith("terms to accept: backbone.path (models/HunyuanVideo: Tencent")
    assert "South Korea" in hunyuan.problem
    assert "wan-480p" in hunyuan.action
    changes = {
        "rewards.identity": "/data/antelopev2",
        "rewards.semantics": "hf://somebody/Qwen2.5-VL-7B-Instruct",
        "evaluation.identity": "s3://key:secret@models/buffalo_s",
    }
    assert [(finding.level, finding.problem) for finding in licences(recipe.load("wan-480p", FREE_FLOW | changes))] == [
        ("warning", f"not for commercial use: rewards.identity (/data/antelopev2: {RESEARCH})"),
        ("warning", "unknown licence: rewards.semantics (hf://somebody/Qwen2.5-VL-7B-Instruct)"),
        ("warning", f"not for commercial use: evaluation.identity (s3://models/buffalo_s: {RESEARCH})"),
    ]


@pytest.mark.parametrize("name", ["hunyuan-480p", "wan-480p"])
def test_a_complete_set_up_has_no_error(folders: dict[str, Path], name: str, tmp_path: Path) -> None:
    findings = check(complete(folders, name), str(tmp_path / "run"), cpus=32, gpu_gib=80)
    assert [f for f in findings if f.level == "error"] == []
    assert only(findings, "storage").level == "ok"
    assert only(findings, "CPUs for Ray Data").problem == "needs 4 of 32 CPUs"


def test_an_incomplete_or_wrong_pipeline_folder_is_named(folders: dict[str, Path], tmp_path: Path) -> None:
    (folders["wan-480p"] / "transformer").rename(tmp_path / "moved")
    try:
        finding = only(check(complete(folders, "wan-480p")), "backbone.path")
        assert finding.level == "error"
        assert finding.problem.endswith("transformer")
    finally:
        (tmp_path / "moved").rename(folders["wan-480p"] / "transformer")
    weights = folders["wan-480p"] / "transformer" / "diffusion_pytorch_model.safetensors"
    original = weights.read_bytes()
    weights.write_text("version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 4989319680\n")
    assert "git-lfs pointer" in only(check(complete(folders, "wan-480p")), "backbone.path").problem
    weights.write_bytes(original)
    wrong = complete(folders, "wan-480p").with_overrides({"backbone.path": str(folders["hunyuan-480p"])})
    assert "not a WanPipeline of Wan 2.1" in only(check(wrong), "backbone.path").problem


def test_missing_evaluation_networks_are_reported(folders: dict[str, Path], tmp_path: Path) -> None:
    settings = complete(folders, "wan-480p", evaluation__vbench=str(tmp_path / "raft-things.pth"))
    findings = check(settings)
    assert only(findings, "evaluation").level == "warning"
    assert "no temporal consistency, CLIP-T, CLIP-I, FVD" in only(findings, "evaluation").problem
    assert "raft-things.pth" in only(findings, "evaluation.vbench").problem
    assert only(findings, "evaluation.vbench").level == "error"
    same = settings.with_overrides({"evaluation.identity": settings.rewards.identity})
    assert "reward's own" in findings_for(check(same), "evaluation.identity")[-1].problem
    assert findings_for(check(recipe.load("face-world")), "evaluation") == []


def test_sizes_are_read_from_the_folder_without_loading_it(folders: dict[str, Path]) -> None:
    from diffusers import HunyuanVideoTransformer3DModel, WanTransformer3DModel

    for name, cls in (("hunyuan-480p", HunyuanVideoTransformer3DModel), ("wan-480p", WanTransformer3DModel)):
        size = sizes(recipe.load(name, {"backbone.path": str(folders[name])}))
        model = cls.from_pretrained(folders[name], subfolder="transformer")
        assert size.parameters.transformer == sum(p.numel() for p in model.parameters())
        assert size.width == 24
        assert (size.temporal, size.patch) == (4, 16)
        assert size.blocks == 2
        assert size.model.projections(size.transformer) == (11 if name == "hunyuan-480p" else 16)


@pytest.mark.parametrize(("height", "width", "published_gb"), [(720, 1280, 60), (544, 960, 45)])
def test_the_estimate_is_near_the_authors_figures(height: int, width: int, published_gb: float) -> None:
    """The expected values come from HunyuanVideo's table of peak memory for sampling 129 frames."""
    changes = {"sampling.frames": 129, "sampling.height": height, "sampling.width": width}
    settings = recipe.load("hunyuan-paper", changes)
    need = _memory.sampling_memory(settings, sizes(settings))
    assert (need.total - need.overhead) * _memory.GIB / 1e9 == pytest.approx(published_gb, rel=0.15)


def test_a_small_gpu_gets_memory_saving_settings_or_an_error() -> None:
    findings = check(recipe.load("wan22-5b"), gpu_gib=22)
    assert {finding.level for finding in findings if finding.subject.startswith("memory")} == {"ok"}
    assert "backbone.tile_vae=true (changes results)" in only(findings, "memory of the job").problem
    assert "host memory" in only(findings, "memory of the endpoint").problem
    assert "memory.stream_for_training" in only(check(recipe.load("wan-480p"), gpu_gib=22), "memory of the job").problem
    without_streaming = {"memory.stream_for_training": 0, "memory.stream_for_generation": 0}
    findings = check(recipe.load("wan-480p", without_streaming), gpu_gib=22, explicit=without_streaming)
    assert only(findings, "memory of a training worker").level == "error"
    assert only(findings, "memory of the job").action.endswith(
        "use the recipe wan-trial (which only checks a set-up) or wan22-5b"
    )


def test_check_uses_the_gpus_of_this_machine(fake_gpus) -> None:  # noqa: F811
    fake_gpus("NVIDIA L40S, 46068, 8.9", "Tesla T4, 15360, 7.5")
    findings = check(recipe.load("wan22-5b"))
    assert "Tesla T4 (compute capability 7.5)" in only(findings, "GPU").problem
    assert "with 14.5 GiB" in only(findings, "memory of the job").problem


def test_check_rejects_an_old_gpu_that_a_cpu_recipe_would_use(fake_gpus) -> None:  # noqa: F811 (an imported fixture)
    fake_gpus("Tesla T4, 15360, 7.5")
    assert "GPU" not in {finding.subject for finding in check(recipe.load("demo"))}
    assert only(check(recipe.load("demo", {"backbone.dtype": "bfloat16"})), "GPU").level == "error"


@pytest.mark.parametrize("memory", ["[Insufficient Permissions]", "[N/A]"])
def test_a_gpu_without_a_memory_figure_is_named(fake_gpus, memory: str) -> None:  # noqa: F811 (an imported fixture)
    fake_gpus(f"NVIDIA H100, {memory}, 9.0")
    finding = only(check(recipe.load("wan22-5b")), "memory of the job")
    assert "does not report the memory of the GPU NVIDIA H100" in finding.problem
    assert "--memory.gpu_gib" in finding.action
    assert only(check(recipe.load("wan22-5b", {"memory.gpu_gib": 79})), finding.subject).level == "ok"


def test_without_a_gpu_check_names_the_size_that_is_needed(fake_gpus) -> None:  # noqa: F811
    fake_gpus()
    finding = only(check(recipe.load("wan-480p")), "memory of the job")
    smallest = float(finding.problem.split()[-2])  # With little to spare, a GPU gets a warning too.
    levels = [only(check(recipe.load("wan-480p"), gpu_gib=smallest + more), finding.subject).level for more in (-1, 2)]
    assert (finding.level, levels) == ("ok", ["error", "ok"])


def test_prerequisites_of_compilation_and_hub_kernels_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    faster = {"backbone.compile": True, "backbone.attention": "_flash_3_hub"}
    settings = recipe.load("hunyuan-480p", faster)
    monkeypatch.setattr(shutil, "which", lambda name: None)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    findings = check(settings)
    assert "no C compiler" in only(findings, "backbone.compile").problem
    assert "HF_HUB_OFFLINE" in only(findings, "backbone.attention").problem
    monkeypatch.setattr(shutil, "which", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    assert not {"backbone.compile", "backbone.attention"} & {finding.subject for finding in check(settings, gpu_gib=80)}


def test_too_few_cpus_to_start_is_an_error() -> None:
    def levels(name: str, cpus: float, **resources: object) -> list[str]:
        settings = recipe.load(name, {f"resources.{key}": value for key, value in resources.items()})
        return [only(check(settings, cpus=cpus), f"CPUs for {stage}").level for stage in ("Ray Data", "training")]

    assert levels("hunyuan-480p", 4, slots=8) == ["ok", "ok"]  # the largest phase needs 2 + 2; training slots can wait
    assert levels("hunyuan-480p", 3) == ["error", "ok"]
    assert levels("hunyuan-480p", 7, workers_per_slot=8) == ["ok", "error"]
    assert levels("face-world", 0.2) == ["ok", "ok"], "on a CPU, one process holds all models"


def test_an_unwritable_location_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    findings = check(recipe.load("wan-480p"), str(tmp_path / "file" / "run"))
    assert only(findings, "storage").level == "error"
    assert "file/run" in only(findings, "storage").problem
    assert not list(tmp_path.glob("**/*probe*"))
    unknown = only(check(recipe.load("wan-480p"), "nosuch://key:pass@h/run"), "storage")
    assert unknown.level == "error"
    assert unknown.problem.startswith("cannot open nosuch://h/run/")


@pytest.mark.parametrize(
    "changes",
    [
        {"prompts.training": 21},
        {"prompts.name": "nothing"},
        {"prompts.source": "openai"},
        {"prompts.source": "transformers", "prompts.model": "models/none"},
        {"prompts.heldout": 0},
    ],
)
def test_unavailable_prompts_are_an_error(changes: dict[str, Any]) -> None:
    assert [f.level for f in findings_for(check(recipe.load("wan-480p", changes)), "prompts")] == ["error"]
    assert findings_for(check(recipe.load("wan-480p")), "prompts") == []


def test_a_recogniser_that_torch_cannot_run_is_an_error(folders, monkeypatch) -> None:
    settings = complete(folders, "wan-480p")
    assert only(check(settings), "face-identity loss").level == "ok"
    monkeypatch.setattr("magicid.rewards.recogniser.OPERATORS", {})
    assert only(check(settings), "face-identity loss").level == "error"
    assert findings_for(check(settings.with_overrides({"hpo.steps": 0})), "face-identity loss") == []


def test_large_frames_get_a_warning_about_close_ups() -> None:
    assert "over 40%" in only(check(recipe.load("wan22-5b")), "close-ups").problem
    assert findings_for(check(recipe.load("wan-480p")), "close-ups") == []


def test_checking_imports_no_model_code() -> None:
    script = (
        "import sys; from magicid import recipe; from magicid.operations.check import check;"
        "check(recipe.load('hunyuan-480p'));"
        "heavy = {'torch', 'ray', 'diffusers', 'transformers'} & set(sys.modules); assert not heavy, heavy"
    )
    subprocess.run([sys.executable, "-c", script], check=True)
