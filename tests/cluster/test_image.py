"""Tests of the Dockerfile, including that the files it copies install a complete magicid."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from packaging.version import Version

import magicid
from magicid.models.cache_directory import cache_directory
from tests.cluster.dockerfile import DOCKERFILE, FINAL, INSTRUCTIONS, _arguments, environment, packages, user
from tests.cluster.lock_files import locked
from tests.cluster.manifests import CLUSTER, ROOT, container, document, ray_pods

# Dockerfile


def test_image_runs_as_non_root_in_the_folder_that_contains_the_models() -> None:
    assert {template["spec"]["securityContext"]["runAsUser"] for _, template in ray_pods()} == {user()}
    assert user() > 0
    (start,) = _arguments("WORKDIR")
    mounts = {m["mountPath"] for name, t in ray_pods() if name != "submitter" for m in container(t)["volumeMounts"]}
    assert mounts == {f"{start}/models", f"{start}/signing"}


def test_the_model_cache_is_in_the_users_own_writable_home() -> None:
    """A node keeps the hashes of the read-only models there."""
    (home,) = re.findall(r"usermod .*? --home (\S+) --move-home", " ".join(FINAL))
    with mock.patch.dict("os.environ", environment(), clear=True):
        assert cache_directory().is_relative_to(home)
    assert not any(container(template)["securityContext"].get("readOnlyRootFilesystem") for _, template in ray_pods())
    assert "--read-only" not in document("aws.yaml")["docker"]["run_options"]


def test_image_has_the_required_tools_label_and_ports() -> None:
    assert "wget" in packages()  # for KubeRay's probes; test_aws.py covers the tools for `ray up`
    assert "g++" in packages()  # Triton and inductor: backbone.compile, and the endpoint's `compiler`
    (check,) = _arguments("HEALTHCHECK")
    assert "52365/api/local_raylet_healthz" in check  # test_stopping_pod.py queries this route on a real node
    (label,) = _arguments("LABEL")
    assert f'image.version="{magicid.__version__}"' in label
    exposed = {int(port) for port in _arguments("EXPOSE")[0].split()}
    bound = {
        p["containerPort"] for _, t in ray_pods() for p in container(t).get("ports", []) if "-metrics" not in p["name"]
    }
    assert exposed == bound


def test_path_keeps_the_base_images_folders_for_nvidia_smi_on_gke() -> None:
    folders = environment()["PATH"].split(":")
    assert folders[0] == "/opt/venv/bin"
    assert "${PATH}" in folders


def test_image_has_no_secrets_and_pins_every_source() -> None:
    sources = [line.split()[1] for line in INSTRUCTIONS if line.startswith("FROM")]
    sources += re.findall(r"--from=(\S+)", DOCKERFILE)
    stages = set(re.findall(r" AS (\w+)", DOCKERFILE))
    (cuda,) = re.findall(r"^ARG CUDA=(\S+)$", DOCKERFILE, re.M)
    for source in {*sources, cuda} - stages - {"${CUDA}"}:
        assert re.fullmatch(r"[\w./-]+:\d[\w.-]+", source), source
    assert not re.search(r"(?i)(token|password|secret|key)\s*=\s*\S", re.sub("RAY_AUTH_MODE=token", "", DOCKERFILE))
    assert "--require-hashes" in DOCKERFILE


def test_base_image_needs_no_newer_driver_than_the_locked_torch() -> None:
    (version,) = re.findall(r"^ARG CUDA=nvidia/cuda:(\d+\.\d+)", DOCKERFILE, re.M)
    base = Version(version)
    runtime = Version(locked("requirements.lock")["nvidia-cuda-runtime"])
    assert base.major == runtime.major
    assert base <= runtime


@pytest.mark.parametrize("is_wanted", [True, False])
def test_a_build_argument_replaces_onnxruntime_with_its_gpu_build_and_curand(is_wanted):
    (step,) = [line.removeprefix("RUN ") for line in INSTRUCTIONS if "$FACES_ON_GPU" in line]
    script = f'FACES_ON_GPU={str(is_wanted).lower()}; uv() {{ echo "$2 $5"; }}; {step.replace("/tmp", ".")}'
    version = locked("requirements.lock")["onnxruntime"]
    expected = ["uninstall onnxruntime", f"install onnxruntime-gpu[cuda]=={version}"] if is_wanted else []
    assert subprocess.check_output(["sh", "-c", script], cwd=CLUSTER, text=True).splitlines() == expected


def test_copied_paths_exist_and_are_not_ignored() -> None:
    rules = (CLUSTER / "Dockerfile.dockerignore").read_text().split("\n")
    assert "*" in rules
    copied = [
        w for line in INSTRUCTIONS if line.startswith("COPY") and "--from" not in line for w in line.split()[1:-1]
    ]
    assert {"magicid", "ray_jobs", "serve", "cluster/requirements.lock"} <= set(copied)
    for source in copied:
        assert (ROOT / source).exists()
        assert f"!{source}" in rules


# Installation


@pytest.mark.slow
def test_copied_files_install_a_complete_package(tmp_path: Path) -> None:
    """Run the Dockerfile's install step on only the copied files, and check that no data file is missing."""
    source = tmp_path / "src"
    target = tmp_path / "code"
    source.mkdir()
    for line in INSTRUCTIONS:
        if line.startswith("COPY") and "--from" not in line and "requirements.lock" not in line:
            for name in line.split()[1:-1]:
                if (ROOT / name).is_dir():
                    shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
                else:
                    shutil.copy(ROOT / name, source / name)
    (step,) = [line.removeprefix("RUN ") for line in INSTRUCTIONS if line.startswith("RUN uv pip install --python")]
    step = step.replace("/opt/venv/bin/python", sys.executable).replace("/opt/magicid/code", str(target))
    uv = Path(sys.executable).with_name("uv")
    subprocess.run([uv, *shlex.split(step)[1:], "--offline"], check=True, cwd=source)
    missing = []
    for package in ("magicid", "ray_jobs", "serve"):
        here = {f.relative_to(ROOT) for f in (ROOT / package).rglob("*") if f.is_file() and f.suffix != ".pyc"}
        missing += [str(f) for f in here if not (target / f).exists()]
    assert missing == []
    script = (
        "import magicid, ray_jobs.customize, serve.app; from magicid import recipe, weights;"
        f"assert magicid.__file__.startswith({str(target)!r}), magicid.__file__;"
        "[weights.resolve(f) for f in weights.model_folders(recipe.load('face-world'))]"
    )
    subprocess.run(
        [sys.executable, "-c", script], check=True, cwd=tmp_path, env={"PYTHONPATH": str(target), "HOME": str(tmp_path)}
    )
    assert (target / "bin" / "magicid").exists()
