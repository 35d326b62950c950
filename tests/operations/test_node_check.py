"""Tests the check that a cluster's node has the same magicid release, models and shared storage as the driver.

The driver (the origin) writes a marker into the shared folder. A node must see that marker, and the origin must see a
file that the node writes. The node then leaves a receipt, so that it need not repeat this. Here, "a" and "b" are node
names, and each working folder stands for a node's disk.
"""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import recipe, storage
from magicid.cli import app
from magicid.models import locations, node_hashes
from magicid.operations._node_check import NodeError, Requirements, SharedFolder, describe_models
from magicid.operations._node_check.files import check_files
from magicid.version import VERSION

RECIPE = recipe.load("demo", {"backbone.path": "models/video"})


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MAGICID_MODEL_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def requirements(monkeypatch):
    monkeypatch.setattr(
        locations, "cached_fingerprint", locations.cached_fingerprint.__wrapped__
    )  # as in a new process
    monkeypatch.setattr(node_hashes, "MIN_BYTES", 0)
    for part in ("video/transformer", "video/vae", "video/text_encoder", "faces"):
        storage.write_bytes(f"models/{part}/model.safetensors", b"weights")
    models = describe_models(RECIPE, {"backbone.path": "models/video", "rewards.identity": "models/faces"})
    return Requirements(RECIPE, models, (SharedFolder.mark("--out", "run"),))


def test_a_warm_node_passes_without_reading_a_model_file(requirements, monkeypatch):
    Path("models/faces/README.md").write_text("A note changes no model.")
    monkeypatch.setattr(storage, "sha256_file", lambda file: pytest.fail(f"{file} was read again"))
    requirements.check("a")


def test_another_release_is_named_with_both_versions(requirements):
    with pytest.raises(NodeError, match=f"node a has magicid {VERSION} instead of 9.0"):
        replace(requirements, release="9.0").check("a")


@pytest.mark.parametrize("part", ["video/transformer", "video/vae", "video/text_encoder", "faces"])
def test_other_weights_are_named(requirements, part):
    Path(f"models/{part}/model.safetensors").write_bytes(b"other weights")
    with pytest.raises(NodeError, match=rf"node a has another model at \S+ models/{part.split('/')[0]}"):
        requirements.check("a")


def test_a_missing_model_is_not_mistaken_for_a_hub_name(requirements):
    shutil.rmtree("models")
    with pytest.raises(NodeError, match=r"node a cannot use backbone.path models/video: .* — copy the model"):
        requirements.check("a")


def test_a_node_without_the_folder_writes_nothing(requirements):
    shutil.rmtree("run")
    with pytest.raises(NodeError, match="node a does not share --out run"):
        requirements.check("a", "id", storage.exists)
    assert not Path("run").exists()


def test_a_late_copy_fails_although_it_has_the_marker_and_another_nodes_receipt(tmp_path, monkeypatch):
    folder = SharedFolder.mark("--out", "run")
    asked = []

    def origin_sees(file):
        asked.append(file)
        return (tmp_path / file).exists()

    for _ in range(2):
        folder.check("a", "first", origin_sees)
    assert len(asked) == 1, "a node proves its writes once"
    shutil.copytree("run", "late/run")
    monkeypatch.chdir("late")
    for _ in range(2):
        with pytest.raises(NodeError, match="node b does not share --out run: it has a copy"):
            folder.check("b", "second", origin_sees)


def test_a_driver_removes_the_markers_of_killed_drivers_only():
    other = SharedFolder.mark("--out", "run")
    _ = SharedFolder.mark("--out", "run", role="driver")
    SharedFolder.mark("--out", "run", role="driver").unmark()
    other.check("a")
    assert len(storage.list_relative("run")) == 1


def test_a_photo_is_the_nodes_fault_only_if_the_drivers_node_has_it():
    Path("1.png").write_bytes(b"one")
    check_files("a", ["1.png", "2.png"], lambda _: {"1.png": 3})
    with pytest.raises(NodeError, match=r"node a lacks a file .*2\.png"):
        check_files("a", ["1.png", "2.png"], lambda _: {"1.png": 3, "2.png": 3})
    with pytest.raises(NodeError, match=r"1\.png has another size"):
        check_files("a", ["1.png"], lambda _: {"1.png": 4})


@pytest.mark.parametrize("command", ["examples", "rehearse --out", "plan --rehearsal", "identities frames --out x"])
def test_a_command_for_local_paths_rejects_a_url(command, tmp_path):
    result = CliRunner().invoke(app, [*command.split(), "s3://bucket/people"])
    assert (result.exit_code, "give a local path" in result.output) == (2, True), result.output
    assert not list(tmp_path.iterdir())
