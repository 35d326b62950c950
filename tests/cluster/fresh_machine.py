"""A stand-in for a new user's machine: the real make, pip and uv, a miniature checkout, and only basic tools."""

from __future__ import annotations

import io
import json
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

from tests.cluster.manifests import CLUSTER, ROOT
from tests.cluster.package_mirror import PASSWORD, Mirror, wheel

SCRIPT = (CLUSTER / "install.sh").read_text()
PYTHON_VERSION = (ROOT / ".python-version").read_text().strip()
UV = shlex.quote(str(Path(sys.executable).with_name("uv")))
CLOSED_PORT = "http://127.0.0.1:9"
_PYTHON = shlex.quote(sys.executable)
_TOOLS = ("bash", "cat", "getconf", "grep", "make", "mkdir", "paste", "rm", "sed", "tail", "touch", "uname")
_BUILD_BACKEND = """import shutil
def build_editable(folder, *_, **__):
    return shutil.copy("project-1-py3-none-any.whl", folder).rpartition("/")[2]
"""


class Machine:
    """A machine without Python, whose pip is configured for the mirror. A dead proxy blocks all other hosts."""

    def __init__(self, folder: Path, mirror: Mirror) -> None:
        self.mirror = mirror
        self.programs = folder / "bin"
        self.programs.mkdir()
        for tool in _TOOLS:
            (self.programs / tool).symlink_to(shutil.which(tool))
        self.pip_conf = folder / "pip.conf"
        self.pip_conf.write_text(f"[global]\nindex-url = {mirror.index_url}\ncert = {mirror.authority}\n")
        self.environment = {
            "HOME": str(folder),
            "PATH": str(self.programs),
            "PIP_CONFIG_FILE": str(self.pip_conf),
            "PIP_RETRIES": "0",
            "UV_HTTP_RETRIES": "0",
            "UV_NO_CONFIG": "1",
            "http_proxy": CLOSED_PORT,
            "https_proxy": CLOSED_PORT,
            "no_proxy": "127.0.0.1",
        }
        (version,) = re.findall(r"uv==([\d.]+)", SCRIPT)
        mirror.add_package("uv", version, {f"uv-{version}.data/scripts/uv": f'#!/bin/sh\nexec {UV} "$@"\n'})
        self.checkout = folder / "My Projects [2027] (copy)"
        files = {
            ".python-version": PYTHON_VERSION,
            "Makefile": (ROOT / "Makefile").read_text(),
            "cluster/install.sh": SCRIPT,
            "cluster/requirements.lock": mirror.add_package("runtime", "1", {"runtime.py": ""}),
            "cluster/requirements-dev.lock": mirror.add_package("tools", "1", {"tools.py": ""}),
            "pyproject.toml": '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n',
            "backend.py": _BUILD_BACKEND,
            "ray_jobs/runtime/ray_start.py": "def _warm_up_imports(): pass",
        }
        for name, text in files.items():
            (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
            (self.checkout / name).write_text(text)
        (self.checkout / "project-1-py3-none-any.whl").write_bytes(wheel("project", "1", {}))

    def add_program(self, name: str, script: str) -> None:
        """Put a shell script on the machine's PATH."""
        (self.programs / name).unlink(missing_ok=True)
        (self.programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.programs / name).chmod(0o755)

    def add_python(self, name: str, change: str = "pass", *, has_pip: bool = False, can_install: bool = True) -> None:
        """Add a Python that runs the tests' interpreter.

        Args:
            change: A statement that runs before the code of every `-c`, to change what that code finds.
            can_install: If False, the Python prints its name and fails when it is asked to create an environment.
        """
        lines = [f'[ "$1" != -c ] || exec {_PYTHON} -c "import sys; {change}\n$2"']
        if not has_pip:
            lines.append('[ "$2" != pip ] || exit 1')
        lines.append(f'exec {_PYTHON} "$@"' if can_install else f"echo chose {name}.; exit 1")
        self.add_program(name, "\n".join(lines))

    def offer_python_download(self) -> None:
        """Let uv download a Python from the mirror. The archive's program starts the tests' interpreter."""
        major, minor, patch = sys.version_info[:3]
        files = {
            f"python/bin/python{major}.{minor}": f'#!/bin/sh\nexec {_PYTHON} "$@"\n',
            f"python/lib/python{major}.{minor}/_sysconfigdata__stand_in.py": (
                "# system configuration generated and used by the sysconfig module\nbuild_time_vars = {}\n"
            ),
        }
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
            for name, text in files.items():
                entry = tarfile.TarInfo(name)
                entry.size = len(text.encode())
                entry.mode = 0o755
                archive.addfile(entry, io.BytesIO(text.encode()))
        self.mirror.files["/python.tar.gz"] = buffer.getvalue()
        download = {
            "name": "cpython",
            "arch": {"family": platform.machine().replace("arm64", "aarch64"), "variant": None},
            "os": sys.platform,
            "libc": "gnu" if sys.platform == "linux" else "none",
            "major": major,
            "minor": minor,
            "patch": patch,
            "url": f"{self.mirror.url}/python.tar.gz",
        }
        self.mirror.files["/pythons.json"] = json.dumps({"stand-in": download}).encode()
        self.environment["UV_PYTHON_DOWNLOADS_JSON_URL"] = f"{self.mirror.url}/pythons.json"

    def set_up(self, *arguments: str, succeeds: bool) -> str:
        """Run `make setup`, check that the password stayed secret, and return what the terminal shows."""
        result = subprocess.run(
            ["make", "setup", *arguments],
            cwd=self.checkout,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert (result.returncode == 0) == succeeds, result.stdout
        logs = [file.read_text() for file in self.checkout.glob("build/logs/*")]
        assert [text for text in (result.stdout, *logs, *self.mirror.command_lines) if PASSWORD in text] == []
        if succeeds:
            subprocess.run([self.checkout / ".venv/bin/python", "-c", "import runtime, tools"], check=True)
        return result.stdout
