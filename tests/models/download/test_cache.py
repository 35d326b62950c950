"""Tests that a node caches each remote model once, shares it between processes and never exposes a partial copy.

`resolve` returns a model's local folder and downloads it if necessary, while `require` only checks that it exists.
`motion_folder` writes a small RAFT model of two files.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import storage
from magicid.cli import app
from magicid.errors import BackboneError
from magicid.models.download.cache import fill
from magicid.models.download.fetch import upload
from magicid.models.inspection.files import UPLOADING
from magicid.models.inspection.loaders import check_model
from magicid.models.locations import require, resolve
from tests.hub_server import hub_server
from tests.rewards.folders import motion_folder

STORE = "memory://bucket/models"


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MAGICID_MODEL_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "cache"


def test_a_folder_on_a_store_is_copied_once(tmp_path: Path, cache: Path) -> None:
    upload(motion_folder(tmp_path / "raft"), f"{STORE}/raft")
    require(f"{STORE}/raft")
    assert not list(cache.glob("[!.]*"))
    copy = resolve(f"{STORE}/raft")
    assert copy.parent == cache
    assert {file.name: file.read_bytes() for file in copy.glob("[!.]*")} == {
        file.name: file.read_bytes() for file in (tmp_path / "raft").iterdir()
    }
    storage.remove(f"{STORE}/raft")
    assert resolve(f"{STORE}/raft/") == copy
    with pytest.raises(BackboneError, match="there is nothing at"):
        resolve(f"{STORE}/other")


def test_an_incomplete_folder_is_not_cached_until_it_is_complete(cache: Path) -> None:
    location = f"{STORE}/sharded"
    index = {"weight_map": {"a": "model-1.safetensors", "b": "model-2.safetensors"}}
    storage.write_json(f"{location}/model.safetensors.index.json", index)
    storage.write_bytes(f"{location}/model-1.safetensors", b"1")
    with pytest.raises(BackboneError, match=r"model-2\.safetensors is missing"):
        resolve(location)
    storage.write_bytes(f"{location}/model-2.safetensors", b"2")
    storage.write_bytes(f"{location}/{UPLOADING}", b"")
    with pytest.raises(BackboneError, match=r"upload of .* did not finish"):
        resolve(location)
    storage.remove(f"{location}/{UPLOADING}")
    assert (resolve(location) / "model-2.safetensors").read_bytes() == b"2"


def test_a_missing_path_downloads_nothing(tmp_path: Path, cache: Path) -> None:
    with pytest.raises(BackboneError, match="magicid models fetch --recipe"):
        resolve("models/HunyuanVideo")
    with pytest.raises(BackboneError, match="repository as hf://somebody/Something"):
        resolve("somebody/Something")
    (tmp_path / "Qwen" / "Qwen2.5-VL-7B-Instruct").mkdir(parents=True)
    assert resolve("Qwen/Qwen2.5-VL-7B-Instruct") == Path("Qwen/Qwen2.5-VL-7B-Instruct"), "a path that exists wins"
    assert not cache.exists()


@pytest.mark.process_timing
def test_other_processes_wait_for_the_download(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    folder = tmp_path / "model"
    started = threading.Event()
    populated = []

    def make(working: Path) -> None:
        started.set()
        while "waiting for it" not in caplog.text:
            threading.Event().wait(0.01)
        (working / "weights").write_text("whole")
        populated.append(working)

    threads = [threading.Thread(target=fill, args=(folder, "a model", folder.is_dir, make)) for _ in range(2)]
    threads[0].start()
    assert started.wait(10)
    threads[1].start()
    for thread in threads:
        thread.join(10)
    assert len(populated) == 1
    assert "another process is downloading a model" in caplog.text
    assert (folder / "weights").read_text() == "whole"


def test_an_interrupted_fetch_resumes_and_the_folder_appears_only_when_complete(tmp_path: Path) -> None:
    folder = tmp_path / "model"

    def breaks(working: Path) -> None:
        (working / "first").write_text("1")
        raise BackboneError("the line is down", "try again")

    with pytest.raises(BackboneError, match="the line is down"):
        fill(folder, "a model", folder.is_dir, breaks)
    assert not folder.exists()
    fill(folder, "a model", folder.is_dir, lambda working: (working / "second").write_text("2") and None)
    assert sorted(file.name for file in folder.iterdir()) == ["first", "second"]


@pytest.mark.slow
@pytest.mark.process_timing
def test_processes_of_a_node_share_one_download_from_the_hub(tmp_path: Path, cache: Path) -> None:
    motion_folder(tmp_path / "hub" / "studio" / "flow")
    with hub_server(tmp_path / "hub") as server:
        environment = {
            **os.environ,
            "HF_ENDPOINT": server.url,
            "HF_HUB_OFFLINE": "0",
            "HF_HOME": str(tmp_path / "hf-home"),
            "NO_PROXY": "127.0.0.1",
            "PYTHONPATH": str(Path(__file__).parents[3]),
        }
        code = "from magicid.models.locations import resolve; print(resolve('hf://studio/flow'))"
        command = [sys.executable, "-c", code]
        nodes = [subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) for _ in range(2)]
        folders = {Path(node.communicate(timeout=300)[0].strip()) for node in nodes}
    assert len(folders) == 1
    (folder,) = folders
    assert folder.parent == cache
    assert json.loads((folder / "config.json").read_text())["architecture"] == "raft_small"
    assert len(server.downloads()) == len(set(server.downloads())) == 2


def test_local_models_are_uploaded_to_an_object_store(tmp_path: Path, cache: Path) -> None:
    motion_folder(tmp_path / "models" / "mine")
    arguments = ["models", "fetch", "--to", f"{STORE}/all", "--rewards.motion=models/mine"]
    for expected in ("mine was downloaded", "mine is already complete"):
        result = CliRunner().invoke(app, arguments)
        assert result.exit_code == 0, result.output
        assert expected in result.output
        assert f"--rewards.motion={STORE}/all/mine" in result.output
    check_model("rewards.motion", f"{STORE}/all/mine")
    assert not list(cache.glob("[!.]*"))
