"""Builds the image with buildah in a temporary folder, and runs `inside.py` in it."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from importlib import metadata
from pathlib import Path

from packaging.utils import canonicalize_name

from tests.cluster.lock_files import IMAGE, locked
from tests.cluster.manifests import CLUSTER, ROOT

HERE = Path(__file__).parent
PACKAGES = sysconfig.get_path("purelib")
MOUNTED_PACKAGES = Path("/mnt/packages")


class Buildah:
    """Runs buildah with its own storage, so that the machine's images stay untouched."""

    def __init__(self, folder: Path) -> None:
        self.command = ["buildah", f"--root={folder}/images", f"--runroot={folder}/state"]

    def run(self, *arguments: str | Path) -> None:
        subprocess.run([*self.command, *arguments], check=True)

    def output(self, *arguments: str | Path) -> str:
        return subprocess.check_output([*self.command, *arguments], text=True).strip()


def make_base(buildah: Buildah) -> str:
    """Return the id of a Debian image that, like Ubuntu's, has the user `ubuntu` and no time zones."""
    container = buildah.output("from", "scratch")
    root = buildah.output("mount", container)
    for command in (
        ["debootstrap", "--variant=minbase", "bookworm", root],
        ["chroot", root, "dpkg", "--purge", "tzdata"],
        ["chroot", root, "apt-get", "clean"],
        ["chroot", root, "useradd", "--uid=1000", "--create-home", "ubuntu"],
    ):
        subprocess.run(command, check=True)
    buildah.run("config", "--env=PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", container)
    return buildah.output("commit", "--quiet", "--rm", container)


def make_uv(buildah: Buildah) -> str:
    """Return the id of an image whose /uv is `uv.sh`."""
    container = buildah.output("from", "scratch")
    buildah.run("copy", "--quiet", "--chmod=755", container, HERE / "uv.sh", "/uv")
    return buildah.output("commit", "--quiet", "--rm", container)


def link_locked_packages(folder: Path) -> None:
    """Fill a folder with links to the image's packages, and to no development package."""
    names = locked(IMAGE)
    wanted = set()
    excluded = set()
    for package in metadata.distributions(path=[PACKAGES]):
        files = [file.parts for file in package.files or () if file.parts[0] != ".."]
        if canonicalize_name(package.name) in names:
            wanted.update(files)
        else:
            excluded.update(parts[:depth] for parts in files for depth in range(len(parts)))
    links = set()
    for parts in wanted:  # A whole folder gets one link, unless it also holds other packages, as `google` does.
        depth = 1
        while parts[:depth] in excluded:
            depth += 1
        links.add(parts[:depth])
    for parts in links:
        link = folder.joinpath(*parts)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(MOUNTED_PACKAGES.joinpath(*parts))


def build_and_run(buildah: Buildah, folder: Path) -> None:
    mounted = folder / "check"
    link_locked_packages(mounted / "links")
    for file in (Path(sys.executable).with_name("uv"), HERE / "inside.py"):
        shutil.copy(file, mounted)
    options = ["--isolation=chroot", f"--volume={mounted}:/mnt/check:ro", f"--volume={PACKAGES}:{MOUNTED_PACKAGES}:ro"]

    dockerfile = folder / "Dockerfile"
    dockerfile.write_text(re.sub(r"ghcr\.io/astral-sh/uv:\S+", make_uv(buildah), (CLUSTER / "Dockerfile").read_text()))
    sources = [f"--file={dockerfile}", f"--ignorefile={CLUSTER}/Dockerfile.dockerignore"]
    python = f"--volume={Path(sys.base_prefix).resolve()}:/mnt/python:ro"
    base = f"--build-arg=CUDA={make_base(buildah)}"
    buildah.run("build", *options, *sources, python, base, "--pull-never", "--format=docker", "--tag=magicid", ROOT)

    container = buildah.output("from", "--pull-never", "localhost/magicid")
    for command in (["magicid", "--version"], ["python", "/mnt/check/inside.py"]):
        without_network = ["unshare", "--net", *buildah.command]
        subprocess.run([*without_network, "run", *options, "--cap-drop=all", container, "--", *command], check=True)


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("Building the image needs root. Run: sudo make test-image")
    if not (shutil.which("buildah") and shutil.which("debootstrap")):
        sys.exit("Building the image needs more programs. Run: apt install buildah debootstrap debian-archive-keyring")
    if sys.base_prefix == "/usr":
        sys.exit("The system's Python cannot be copied into the image. Recreate .venv with a Python from uv or conda.")
    with tempfile.TemporaryDirectory(prefix="magicid-image-") as folder:
        buildah = Buildah(Path(folder))
        try:
            build_and_run(buildah, Path(folder))
        finally:
            buildah.output("rm", "--all")  # This unmounts the containers.


if __name__ == "__main__":
    main()
