"""Tests that the lock files cover pyproject.toml, with the same versions for development, CI and the image."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.cluster.lock_files import DEV, IMAGE, locked
from tests.cluster.manifests import CLUSTER, ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = ("s3", "gcs", "postgres", "tracing", "tensorboard")  # the extras that lock.sh installs in the image


def _requirements(*extras: str) -> list[str]:
    return [*PROJECT["dependencies"], *(text for extra in extras for text in PROJECT["optional-dependencies"][extra])]


@pytest.mark.parametrize(("files", "extras"), [((IMAGE,), EXTRAS), ((IMAGE, DEV), ("dev",))], ids=["image", "checkout"])
def test_every_dependency_is_locked_in_an_allowed_version(files: tuple[str, ...], extras: tuple[str, ...]) -> None:
    versions = locked(*files)
    for text in _requirements(*extras):
        requirement = Requirement(text)
        version = versions.get(canonicalize_name(requirement.name))
        assert version, f"{text} is not locked: run `bash cluster/lock.sh`"
        assert requirement.specifier.contains(version, prereleases=True), f"{text}: the lock has {version}"


@pytest.mark.parametrize("file", [IMAGE, DEV])
def test_packages_are_pinned_by_hash_and_name_no_index(file: str) -> None:
    text = (CLUSTER / file).read_text()
    entries = re.findall(r"^[\w.-]+==.*?(?=^\S|\Z)", text, re.M | re.S)
    assert len(entries) == len(locked(file)) > 50
    assert all("--hash=sha256:" in entry for entry in entries)
    assert "://" not in text


def test_image_has_runtime_packages_but_no_development_tools() -> None:
    image = locked(IMAGE)
    assert "opencv-python" not in locked(IMAGE, DEV)  # needs desktop libraries; the headless build replaces it
    assert "opencv-python-headless" in image
    assert "boto3" in image  # `ray up`
    assert "setuptools" in image  # builds magicid itself without contacting a package index
    assert not {"pytest", "ruff", "mypy"} & set(image)


def test_time_zones_need_no_database_of_the_system(tmp_path: Path) -> None:
    assert re.search(r"^tzdata==\S+ \\$", (CLUSTER / IMAGE).read_text(), re.M), "it is locked for every platform"
    script = "import pyarrow as pa; print(pa.scalar(0, pa.timestamp('s', 'Asia/Tokyo')).as_py())"
    script = f"import sys; sys.modules.update(pytz=None); {script}"  # The image has no pytz.
    output = subprocess.check_output([sys.executable, "-c", script], env={"PYTHONTZPATH": str(tmp_path)}, text=True)
    assert output == "1970-01-01 09:00:00+09:00\n"


def test_no_allowed_deepspeed_version_needs_nvcc() -> None:
    """Before 0.19.5, `import deepspeed` fails on a GPU machine without the CUDA compiler."""
    (deepspeed,) = (each for each in map(Requirement, _requirements()) if each.name == "deepspeed")
    assert list(deepspeed.specifier.filter(["0.18.9", *(f"0.19.{patch}" for patch in range(5))])) == []


def test_checkout_and_image_use_the_same_uv_version() -> None:
    (checkout,) = re.findall(r"uv==([\d.]+)", (CLUSTER / "install.sh").read_text())
    (image,) = re.findall(r"astral-sh/uv:([\d.]+)", (CLUSTER / "Dockerfile").read_text())
    assert checkout == image
