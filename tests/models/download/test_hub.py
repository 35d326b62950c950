"""Tests for `models fetch` and `check` with denied Hub requests, wrong model types and interrupted downloads.

The fixture `hub` is a local Hugging Face Hub that serves the files in `hub.root`. `place(target)` is the temporary
folder of an unfinished download.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path
from unittest import mock

import huggingface_hub
import pytest
from safetensors.torch import save_file
from torch import zeros
from typer.testing import CliRunner

from magicid.cli import app
from magicid.errors import BackboneError
from magicid.models.download.fetch import fetch, remaining_download
from magicid.models.download.filling import place
from magicid.models.download.sources import Source
from magicid.operations.planning import _requirements, downloads
from magicid.recipe import load
from tests.hub_server import HubServer
from tests.rewards.folders import motion_folder

FLOW = Source("flow", "rewards.motion", "MIT", "studio/flow")
CONFIGURATIONS = {
    "eyes": {"model_type": "dinov2", "architectures": ["Dinov2Model"]},
    "translator": {"model_type": "t5", "architectures": ["T5ForConditionalGeneration"], "is_encoder_decoder": True},
    "writer": {"model_type": "gpt2", "architectures": ["GPT2LMHeadModel"]},
}


@pytest.fixture
def server(hub: HubServer) -> HubServer:
    """Publish RAFT as studio/flow, together with models of other types."""
    motion_folder(hub.root / "studio" / "flow")
    for name, configuration in CONFIGURATIONS.items():
        folder = hub.root / "studio" / name
        folder.mkdir()
        (folder / "config.json").write_text(json.dumps(configuration))
        save_file({"weight": zeros(9)}, folder / "model.safetensors")
    return hub


def magicid(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(app, [*arguments])
    return result.exit_code, result.output


@pytest.mark.parametrize("status", [401, 403, 404])
def test_a_denied_request_is_reported_with_an_action(server: HubServer, status: int) -> None:
    server.error_statuses["api/models/no/such"] = status
    for command in (["models", "fetch", "--yes"], ["check"]):
        code, output = magicid(*command, "--rewards.motion=hf://no/such")
        assert code == 1
        assert "has no model no/such, or you do not have access to it" in output
        assert "correct the name, or accept the terms" in output
        assert "HF_TOKEN" in output
        assert "again" not in output


def test_a_gated_file_is_not_reported_as_a_connection_error(server: HubServer) -> None:
    server.error_statuses["studio/flow/resolve"] = 403  # A gated repository has a public file listing.
    with pytest.raises(BackboneError, match="has no model studio/flow, or you do not have access to it") as caught:
        fetch(FLOW, Path("models/flow"))
    assert "HF_TOKEN" in caught.value.action


def test_a_missing_file_listing_is_reported(server: HubServer) -> None:
    server.error_statuses["api/models/studio/flow/tree"] = 404
    with pytest.raises(BackboneError, match="has no file listing for studio/flow") as caught:
        fetch(FLOW, Path("models/flow"))
    assert "use that folder" in caught.value.action


@pytest.mark.parametrize(
    ("key", "good", "others"),
    [
        ("rewards.motion", "flow", ["eyes", "writer"]),
        ("rewards.semantics", "", ["eyes", "flow", "translator"]),
        ("prompts.model", "writer", ["eyes", "translator"]),
        ("rewards.identity", "", ["eyes"]),
        ("backbone.path", "", ["writer"]),
        ("evaluation.clip", "", ["eyes"]),
        ("evaluation.pose", "", ["eyes", "flow"]),
    ],
)
def test_a_wrong_model_type_is_detected_from_its_configuration(
    server: HubServer, key: str, good: str, others: list[str]
) -> None:
    options = ["--prompts.source=transformers"] if key == "prompts.model" else []
    for name in others:
        code, output = magicid("check", f"--{key}=hf://studio/{name}", *options)
        assert code == 1
        assert f"hf://studio/{name} holds" in output
        assert ("diffusers layout" if key == "backbone.path" else f"--{key}=FOLDER") in output
        code, output = magicid("models", "fetch", "--yes", f"--{key}=hf://studio/{name}", *options)
        assert code == 1
        assert f"hf://studio/{name} holds" in output
    if good:
        code, output = magicid("check", f"--{key}=hf://studio/{good}", *options)
        assert f"found hf://studio/{good}" in output, output
    downloaded = server.downloads()
    assert {path.rpartition("/")[2] for path in downloaded} <= {"config.json"}
    assert len(downloaded) == len(set(downloaded)), "each configuration is downloaded once"


def test_downloaded_files_need_no_more_disk_space(server: HubServer, monkeypatch: pytest.MonkeyPatch) -> None:
    published = server.root / "studio" / "flow"
    total_size = sum(file.stat().st_size for file in published.iterdir())
    target = Path("cache").absolute() / "flow"
    assert remaining_download(FLOW, target).download == remaining_download(FLOW, target).disk == total_size
    working = place(target)
    working.mkdir(parents=True)
    partial = working / ".cache" / "huggingface" / "download" / "one.incomplete"
    partial.parent.mkdir(parents=True)
    partial.write_bytes(bytes(1000))
    remaining = remaining_download(FLOW, target)
    assert (remaining.download, remaining.disk) == (total_size, total_size - 1000)
    shutil.copy(published / "model.safetensors", working)
    remaining = remaining_download(FLOW, target)
    assert remaining.download == (published / "config.json").stat().st_size

    usage = shutil.disk_usage("/")._replace(free=500)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    models = downloads.list_recipe_models(load("face-world", {"rewards.motion": "hf://studio/flow"}))
    downloads.check_room(models, 400)
    with pytest.raises(BackboneError, match="500 bytes free, but the remaining model files require 501 bytes"):
        downloads.check_room(models, 501)


@pytest.mark.parametrize(
    "error",
    [
        OSError(errno.ENOSPC, "No space left on device"),
        OSError(errno.EDQUOT, "Disk quota exceeded"),
        RuntimeError("Data processing error: IO Error: Disk quota exceeded (os error 122)"),
    ],
)
def test_a_full_disk_is_reported(server: HubServer, monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    def full(*_: object, **__: object) -> None:
        raise error

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", full)
    with pytest.raises(BackboneError, match="studio/flow does not fit on the disk") as caught:
        fetch(FLOW, Path("models/flow"))
    assert caught.value.action == "free some space"


@pytest.mark.process_timing
def test_a_killed_fetch_leaves_one_partial_file_and_keeps_complete_files(server: HubServer, tmp_path: Path) -> None:
    published = server.root / "studio" / "flow"
    target = tmp_path / "models" / "flow"
    for name in ("later", "latest"):
        shutil.copy(published / "model.safetensors", published / f"{name}.safetensors")
    # The next response that exceeds this many bytes stalls there, and the server resets the value to 0.
    server.truncate_at = 100_000
    server.stall_until = threading.Event()
    code = (
        "import sys; from pathlib import Path; from magicid.models.download.fetch import *;"
        "fetch(Source('flow', 'rewards.motion', 'MIT', 'studio/flow'), Path(sys.argv[1]))"
    )
    environment = {**os.environ, "HF_ENDPOINT": server.url, "HF_HUB_OFFLINE": "0", "HF_HOME": str(tmp_path / "hf")}
    environment["PYTHONPATH"] = str(Path(__file__).parents[3])
    killed = subprocess.Popen([sys.executable, "-c", code, str(target)], env=environment)
    try:
        for _ in range(600):
            if server.truncate_at == 0:
                break
            time.sleep(0.1)
        time.sleep(0.5)  # Give any parallel downloads time to start.
    finally:
        killed.kill()
        killed.wait()
        server.stall_until.set()
    assert len([*place(target).rglob("*.incomplete")]) == 1
    assert (place(target) / "config.json").is_file()
    server.requests.clear()
    fetch(FLOW, target)
    assert not [*target.rglob("*.incomplete")]
    assert (target / "model.safetensors").read_bytes() == (published / "model.safetensors").read_bytes()
    assert not [path for path in server.downloads() if path.endswith("config.json")]


def test_a_rewards_weights_in_other_formats_are_fetched_or_named(hub: HubServer, caplog) -> None:
    published = hub.root / "studio" / "looks"
    names = ["head.onnx", "labels.json", "predictor.pth"]
    published.mkdir(parents=True)
    for name in names:
        (published / name).write_text("{}")
    source = Source("looks", "rewards.extra_models.looks", "MIT", "studio/looks")
    fetch(source, Path("looks"))
    assert {file.name for file in Path("looks").iterdir()} >= set(names)
    save_file({"weight": zeros(9)}, published / "model.safetensors")
    remaining_download(source, Path("mixed"))
    assert "leaves out head.onnx, predictor.pth" in caplog.text


def test_an_unfit_machine_is_rejected_before_the_download_unless_it_fills_a_bucket(server: HubServer) -> None:
    command = ["models", "fetch", "--yes", "--rewards.motion=hf://studio/flow"]
    with mock.patch.object(_requirements, "require_machine", side_effect=BackboneError("an old driver", "update it")):
        code, output = magicid(*command)
        assert (code, "an old driver" in output) == (2, True)
        assert all(path.endswith(".json") for path in server.downloads())
        assert magicid(*command, "--to", f"memory://{server.root}")[0] == 0
