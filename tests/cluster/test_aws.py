"""Tests that aws.yaml matches the Kubernetes manifests, and that Ray's launcher can start the image."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from ray.autoscaler._private import commands
from ray.autoscaler._private.command_runner import DockerCommandRunner
from ray.scripts.scripts import start

from tests.cluster.manifests import document, ray_clusters
from tests.cluster.test_image import environment, packages, user

AWS = document("aws.yaml")
TYPES = AWS["available_node_types"]


def test_head_runs_no_tasks_and_is_not_a_spot_instance() -> None:
    head = TYPES[AWS["head_node_type"]]
    assert head["resources"]["CPU"] == 0
    assert "InstanceMarketOptions" not in head["node_config"]


def test_gpu_node_counts_match_the_kubernetes_cluster() -> None:
    groups = {g["groupName"]: g["maxReplicas"] for g in ray_clusters()["cluster"]["workerGroupSpecs"]}
    assert {name: kind["max_workers"] for name, kind in TYPES.items() if name != "head"} == groups
    assert AWS["max_workers"] == sum(groups.values())
    assert TYPES["gpu-spot"]["node_config"]["InstanceMarketOptions"]["MarketType"] == "spot"
    assert "InstanceMarketOptions" not in TYPES["gpu-on-demand"]["node_config"]
    assert all(kind["node_config"]["MetadataOptions"]["HttpTokens"] == "required" for kind in TYPES.values())


@pytest.mark.parametrize("key", ["head_start_ray_commands", "worker_start_ray_commands"])
def test_ray_start_options_are_valid(key: str) -> None:
    stop, start_command = AWS[key]
    assert stop == "ray stop"
    words = shlex.split(start_command)
    options = words[words.index("start") + 1 :]
    assert words[words.index("start") - 1] == "ray"
    parsed = start.make_context("start", [option.replace("$RAY_HEAD_IP", "10.0.0.1") for option in options]).params
    assert parsed["metrics_export_port"] == 8080
    assert words[:2] == ["cd", "/opt/magicid"]  # jobs run in Ray's start folder, and recipes use `models/...`
    if key.startswith("head"):
        assert (parsed["head"], parsed["num_cpus"], parsed["dashboard_host"]) == (True, 0, "127.0.0.1")


class FakeSubprocess:
    """Replaces `subprocess` in Ray's command runner. It records commands and imitates Docker's output for the image."""

    DEVNULL = subprocess.DEVNULL

    def __init__(self) -> None:
        self.commands: list[list[str]] = []

    def check_call(self, command: list[str], **_: object) -> int:
        self.commands.append(command)
        return 0

    def check_output(self, command: list[str]) -> bytes:
        self.commands.append(command)
        if ".Config.Env" in command[-1]:
            return json.dumps([f"{name}={value}" for name, value in environment().items()]).encode()
        return environment()["HOME"].encode() if "printenv HOME" in command[-1] else b""


def test_ray_up_mounts_the_token_where_the_image_user_can_read_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = tmp_path / "auth_token"
    token.write_text("ab" * 16)
    token.chmod(0o600)
    monkeypatch.delenv("RAY_AUTH_TOKEN", raising=False)
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(token))
    config = {"file_mounts": {}, **document("aws.yaml")}
    commands._add_auth_token_file_mount(config, keep_cluster_auth_token=False)
    assert config["file_mounts"] == {"~/.ray/auth_token": str(token)}  # the token itself is not in aws.yaml

    machine = FakeSubprocess()
    runner = DockerCommandRunner(
        config["docker"], log_prefix="", node_id="head", auth_config=config["auth"], cluster_name="magicid",
        provider=SimpleNamespace(external_ip=lambda _: "192.0.2.1"), process_runner=machine, use_internal_ip=False,
    )  # fmt: skip
    for target, source in config["file_mounts"].items():
        runner.run_rsync_up(source, target, {"docker_mount_if_possible": True})
    runner.run_init(as_head=True, file_mounts=config["file_mounts"], sync_run_yet=True)

    (run,) = [command[-1] for command in machine.commands if "docker run" in command[-1]]
    mounts = dict(re.findall(r"(?:-v|--volume) (\S+?):(\S+)", run))
    assert mounts["/tmp/ray_tmp_mount/magicid/~/.ray/auth_token"] == "/home/magicid/.ray/auth_token"
    # Only its owner on the host, Ubuntu's default user, can read the mounted file, so the image needs the same UID.
    assert (config["auth"]["ssh_user"], user()) == ("ubuntu", 1000)
    # The head sets up its workers in the same way, from inside the image.
    assert {command[0] for command in machine.commands} == {"ssh", "rsync"}
    assert {"openssh-client", "rsync"} <= packages()
