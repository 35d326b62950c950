"""Tests for pushing adapters to the Hub or a folder, and for pulling them back."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from magicid import adapters, recipe, storage, video_models
from magicid.adapters import sharing
from magicid.cli import app
from magicid.errors import AdapterError
from magicid.people.privacy import consent
from magicid.runs.directory import Run
from magicid.storage import sha256_file
from magicid.videos._generation.class_words import ClassWords
from tests.hub_server import HubServer
from tests.models.download.conftest import hub  # noqa: F401

cli = CliRunner()


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """A run with one adapter of ada."""
    run = Run(str(tmp_path / "run"))
    run.open(recipe.load("hunyuan-480p"), "b" * 64)
    metrics = {"face_sim": 0.61, "face_sim_low": 0.5, "face_sim_high": 0.7, "face_sim_n": 12.0, "prompt_score_n": 0.0}
    details = {"owner": "studio", "consent": "form-7", "class_word": "tall `woman`"}
    manifest = adapters.AdapterManifest("b" * 64, "c" * 64, rank=1, alpha=1, metrics=metrics, **details)
    weights = {"transformer.block.to_q.lora_A.weight": torch.ones(1, 2)}
    adapters.publish(run.location, "ada", adapters.to_bytes(weights, 1, 1.0), manifest)
    return run


def invoke(*arguments: str, fails: bool = False) -> str:
    """Run `magicid adapters` with a Hub token, and return its output."""
    result = cli.invoke(app, ["adapters", *arguments], env={"HF_TOKEN": "hf_test"})
    assert bool(result.exit_code) == fails, result.output
    return result.stderr if fails else result.stdout


def test_a_team_shares_an_adapter_on_the_hub(run: Run, hub: HubServer, tmp_path: Path) -> None:  # noqa: F811
    (ref,) = adapters.list_versions(run.location, "ada")
    assert f"ada@{ref.version} was pushed to hf://team/ada" in invoke("push", run.location, "ada", "hf://team/ada")
    assert hub.private == {"team/ada": True}
    invoke("pull", "hf://team/ada", str(tmp_path / "other"), "--owner", "agency")
    (copy,) = adapters.list_versions(str(tmp_path / "other"), "ada")
    assert copy.sha256 == ref.sha256
    manifest = adapters.verify(copy.location, "b" * 64)
    assert (manifest["owner"], manifest["class_word"], manifest["consent"]) == ("agency", "tall `woman`", "form-7")
    assert ClassWords(str(tmp_path / "other")).of("ada", copy.version) == "tall `woman`", "as the endpoint reports it"
    card = (tmp_path / "hub" / "team" / "ada" / "README.md").read_text()
    for part in (
        "base_model: hunyuanvideo-community/HunyuanVideo",
        "`a tall 'woman'`",
        "load_lora_weights('team/ada')",
        "| face_sim | 0.61 | 0.5 | 0.7 | 12 |",
        "`form-7`",
    ):
        assert part in card
    assert "studio" not in card
    assert "prompt_score" not in card, "no clip has it"


def test_deleting_a_person_lists_the_pushed_copies(run: Run, tmp_path: Path) -> None:
    for target in ("one", "two"):
        sharing.push(run.location, "ada", str(tmp_path / target))
    completed = cli.invoke(app, ["identities", "delete", "ada", "--run", run.location, "--yes"])
    assert completed.exit_code == 0, completed.output
    for target in ("one", "two"):
        assert f"an adapter of ada was pushed to {tmp_path / target}: delete it there" in completed.stderr
    assert not adapters.list_identities(run.location)
    with pytest.raises(AdapterError, match="ada was deleted"):
        sharing.pull(str(tmp_path / "one"), run.location)


def test_an_adapter_restored_after_deletion_is_reported(run: Run, tmp_path: Path) -> None:
    shutil.copytree(run.path("adapters"), tmp_path / "backup")
    assert cli.invoke(app, ["identities", run.location]).exit_code == 0
    cli.invoke(app, ["identities", "delete", "ada", "--run", run.location, "--yes"])
    shutil.copytree(tmp_path / "backup", run.path("adapters"), dirs_exist_ok=True)
    result = cli.invoke(app, ["identities", run.location], env={"COLUMNS": "300"})
    assert result.exit_code == 1
    assert "ada was deleted from this run, and an adapter is back" in result.output


def test_pull_rejects_damaged_and_invalid_adapters(run: Run, tmp_path: Path) -> None:
    sharing.push(run.location, "ada", str(tmp_path / "copy"))
    with pytest.raises(AdapterError, match="belongs to 'studio'"):
        sharing.pull(str(tmp_path / "copy"), run.location, owner="agency")
    with pytest.raises(AdapterError, match="not an identity's id"):
        sharing.pull(str(tmp_path / "copy"), str(tmp_path / "other"), name="../ada")
    manifest = tmp_path / "copy" / adapters.MANIFEST_NAME
    intact = json.loads(manifest.read_text())
    manifest.write_text(json.dumps({key: value for key, value in intact.items() if key != "recipe_sha256"}))
    with pytest.raises(AdapterError, match="lacks required keys"):
        sharing.pull(str(tmp_path / "copy"), str(tmp_path / "other"))
    weights = tmp_path / "copy" / adapters.WEIGHTS_NAME
    weights.write_bytes(weights.read_bytes()[:-1])
    with pytest.raises(AdapterError, match="is truncated"):
        sharing.pull(str(tmp_path / "copy"), str(tmp_path / "other"))
    weights.write_bytes(b"no safetensors")
    manifest.write_text(json.dumps(intact | {"sha256": sha256_file(weights)}))
    with pytest.raises(AdapterError, match="not a safetensors file"):
        sharing.pull(str(tmp_path / "copy"), str(tmp_path / "other"))
    assert not (tmp_path / "other").exists()


def test_pushing_to_a_public_repository_requires_the_public_flag(run: Run, hub: HubServer) -> None:  # noqa: F811
    hub.private["team/ada"] = False
    assert "is a public repository" in invoke("push", run.location, "ada", "hf://team/ada", fails=True)
    assert not (hub.root / "team" / "ada" / "README.md").exists()
    invoke("push", run.location, "ada", "hf://team/ada", "--public")


def test_pulling_under_another_name_does_not_get_around_a_withdrawal(run: Run, tmp_path: Path) -> None:
    copy = shutil.copytree(adapters.look_up_version(run.location, "ada").location, tmp_path / "copy")
    consent.withdraw(run.location, "ada")
    with pytest.raises(AdapterError, match="ada has not consented"):
        sharing.pull(str(copy), run.location, name="ada2")
    assert adapters.list_identities(run.location) == ["ada"]


def test_the_card_of_a_pipeline_without_a_lora_loader_loads_the_transformers_adapter(tmp_path, monkeypatch):
    run = str(tmp_path)
    storage.write_bytes(storage.join(run, "recipe.toml"), recipe.load("wan-480p").to_toml().encode())
    adapter = adapters.AdapterRef("ada", "0" * 12, run, "0" * 64)
    manifest = {"base_sha256": "b" * 64, "rank": 4}
    assert "pipe.load_lora_weights(" in sharing.card(run, adapter, manifest, "copy")
    monkeypatch.setattr(video_models.get(recipe.load("wan-480p").backbone.kind), "pipeline", "DDPMPipeline")
    card = sharing.card(run, adapter, manifest, "copy")
    assert "load_lora_weights" not in card
    assert "pipe.transformer.load_lora_adapter('copy', " in card
