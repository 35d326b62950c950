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
from ray.autoscaler._private.util import prepare_config, validate_config
from ray.scripts.scripts import start

from tests.cluster.dockerfile import environment, packages, user
from tests.cluster.manifests import document, ray_clusters

AWS = document("aws.yaml")
TYPES = AWS["available_node_types"]


@pytest.fixture(autouse=True)
def no_real_aws(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("HOME", str(tmp_path))  # Ray writes an SSH key there


def test_ray_adds_no_command_of_its_own() -> None:
    """Ray fills omitted keys with its defaults, whose commands need programs that the image lacks, such as pip."""
    config = prepare_config(document("aws.yaml"))
    validate_config(config)
    keys = [key for key in config if key.endswith("_commands")]
    assert "head_setup_commands" in keys
    assert {key: config[key] for key in keys} == {key: AWS.get(key) for key in keys}
    assert config["available_node_types"].keys() == TYPES.keys()


def test_the_host_logs_in_to_the_images_registry(tmp_path: Path) -> None:
    """Run the commands that precede Ray's `docker pull`, with stand-ins that record their arguments."""
    programs = {"aws": 'echo "aws $*"', "docker": 'read -r password; echo "docker $* < $password"', "sudo": "true"}
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    script = " && ".join(prepare_config(document("aws.yaml"))["initialization_commands"])
    output = subprocess.check_output(["/bin/sh", "-c", script], env={"PATH": str(tmp_path)}, text=True)
    registry = AWS["docker"]["image"].split("/")[0]
    password = f"aws ecr get-login-password --region {AWS['provider']['region']}"
    assert f"docker login --username AWS --password-stdin {registry} < {password}" in output.splitlines()


@pytest.mark.slow
def test_ray_launches_every_node_type_on_a_mock_of_ec2(monkeypatch: pytest.MonkeyPatch) -> None:
    import moto
    from ray.autoscaler._private.aws.node_provider import AWSNodeProvider
    from ray.autoscaler._private.aws.utils import client_cache

    # moto's RunInstances drops a volume's Iops, and then misses them. test_node_sizes.py checks that they are set.
    monkeypatch.setattr("moto.ec2.models.elastic_block_store.IOPS_REQUIRED_VOLUME_TYPES", [])
    config = document("aws.yaml")
    region = config["provider"]["region"]
    with moto.mock_aws():
        image = client_cache("ec2", region).describe_images()["Images"][0]["ImageId"]
        for name in {kind["node_config"]["IamInstanceProfile"]["Name"] for kind in TYPES.values()}:
            client_cache("iam", region).create_instance_profile(InstanceProfileName=name)
        group = client_cache("ec2", region).create_security_group(GroupName="magicid", Description="nodes")["GroupId"]
        for kind in config["available_node_types"].values():
            kind["node_config"]["ImageId"] = image
            kind["node_config"]["SecurityGroupIds"][0] = group
        config = commands._bootstrap_config(config, no_config_cache=True)
        provider = AWSNodeProvider(config["provider"], config["cluster_name"])
        for name, kind in config["available_node_types"].items():
            (instance,) = provider.create_node(kind["node_config"], {}, 1).values()
            assert (instance.instance_lifecycle == "spot") == (name == "gpu-spot")
            assert instance.placement["AvailabilityZone"] in config["provider"]["availability_zone"].split(",")
            assert instance.instance_type == TYPES[name]["node_config"]["InstanceType"]
            assert {each["GroupId"] for each in instance.network_interfaces_attribute[0]["Groups"]} == {group}
        groups = client_cache("ec2", region).describe_security_groups()["SecurityGroups"]
        assert "0.0.0.0/0" not in str([each["IpPermissions"] for each in groups])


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
        config["docker"],
        log_prefix="",
        node_id="head",
        auth_config=config["auth"],
        cluster_name="magicid",
        provider=SimpleNamespace(external_ip=lambda _: "192.0.2.1"),
        process_runner=machine,
        use_internal_ip=False,
    )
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
