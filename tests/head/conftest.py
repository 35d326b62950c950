"""One shared Ray head, set up as a user would: from the installed wheel, in the folder that holds the models."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import tenacity

from tests.head.shell import sh
from tests.published_world import published_world
from tests.ray_jobs import job, nodes

README = (job.ROOT / "README.md").read_text()
CLUSTER = README.split("## Run on a Ray cluster")[1].split("\n## ")[0]


@pytest.fixture(scope="package")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel and install it into its own folder. Its dependencies come from this environment."""
    folder = tmp_path_factory.mktemp("wheel")
    source = folder / "source"  # build from a copy, because building leaves files beside the code
    source.mkdir()
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(job.ROOT / name, source)
    for name in ("magicid", "ray_jobs", "serve", "cluster/slurm"):
        shutil.copytree(job.ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    uv = Path(sys.executable).with_name("uv")
    built = [uv, "build", "--wheel", "--quiet", "--offline", "--no-build-isolation", "--python", sys.executable]
    subprocess.run([*built, "--out-dir", folder, source], check=True)
    (wheel,) = folder.glob("*.whl")
    packages = folder / "packages"
    install = [uv, "pip", "install", "--quiet", "--offline", "--no-deps", "--python", sys.executable]
    subprocess.run([*install, "--target", packages, wheel], check=True)
    return packages


@pytest.fixture(scope="package")
def home(installed: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the user's working directory, with model folders in `models/`."""
    folder = tmp_path_factory.mktemp("home")
    (folder / "models").mkdir()
    for name in ("demo_video", "motion"):
        (folder / "models" / name).symlink_to(installed / "magicid" / "world" / "weights" / name)
    published_world(folder / "models" / "HunyuanVideo")
    return folder


@pytest.fixture(scope="package")
def metrics_port() -> int:
    return job.free_ports(1)[0]


@pytest.fixture(scope="package")
def head(installed: Path, home: Path, metrics_port: int) -> Iterator[dict[str, str]]:
    """Start a head without GPUs, and yield the environment of a user who submits to it."""
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(home)
            patch.setenv("PYTHONPATH", f"{installed}{os.pathsep}{job.ROOT / 'examples'}")
            patch.setenv("PATH", f"{installed / 'bin'}{os.pathsep}{os.environ['PATH']}")
            options = ["--num-cpus=16", "--num-gpus=0", f"--metrics-export-port={metrics_port}"]
            environment = stack.enter_context(nodes.alone(home, *options))
        yield environment


@pytest.fixture(scope="package")
def finished(head: dict[str, str], home: Path) -> Path:
    """Complete one undisturbed run with the README's cluster commands, on a manifest with some bad rows."""
    assert {"RAY_AUTH_MODE", "RAY_ADDRESS"} == {*re.findall(r"export (\w+)", CLUSTER)} <= {*head}
    commands = CLUSTER.replace("\\\n", "").replace("runs/examples", "people").replace("runs/first", "runs/submitted")
    draw, submit = re.findall(r"^(?:magicid examples|ray job submit) .*$", commands, re.M)
    sh(draw, home, head)
    spoil(home / "people" / "demo.jsonl")
    once_ready = tenacity.Retrying(  # A new head's job agent may start late.
        retry=tenacity.retry_if_exception(lambda error: "No available agent" in str(error)),
        wait=tenacity.wait_fixed(2),
        stop=tenacity.stop_after_delay(120),
        reraise=True,
    )
    output = once_ready(sh, f"{submit} {SMALL}", home, head)
    (home / "job.log").write_text(output)
    assert "succeeded" in output
    return home / "runs" / "submitted"


RUN = {
    **job.SMALL, "hpo.steps": 8, "hpo.validate_every": 8, "trainer.checkpoint_every": 2, "evaluation.every": 4,
    "backbone.path": "models/demo_video", "rewards.motion": "models/motion",  # relative to where Ray was started
    # The reward of examples/exposure.py compares two clips of one prompt. So few pairs cause a warning.
    "rewards.extra": ["exposure:Exposure"], "prompts.training": 2, "selection.reward_pairs": 2,
}  # fmt: skip
SMALL = " ".join(shlex.quote(f"--{key}={json.dumps(value)}") for key, value in RUN.items())


def spoil(manifest: Path) -> None:
    """Add a bad photo and bad rows to a manifest of two people. The second person gets only single-frame SFT."""
    ada, bruno = (json.loads(line) for line in manifest.read_text().splitlines())
    (manifest.parent / "99.png").write_text("this is no picture")
    (manifest.parent / "empty.png").write_bytes(b"")
    rows = [
        {**ada, "photos": [*ada["photos"], "99.png"], "captions": [*ada["captions"], ""]},
        {**bruno, "overrides": {"hpo.steps": 0, "sft.masked": False}},
        {"id": "empty", "owner": "t", "photos": ["empty.png"]},
        {"id": "ada", "owner": "t", "photos": ada["photos"][:1]},
        {"id": "../escape", "owner": "t", "photos": ada["photos"][:1]},
    ]
    manifest.write_text("".join(json.dumps(row) + "\n" for row in rows))
