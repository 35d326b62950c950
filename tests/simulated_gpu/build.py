"""Compile device.cpp once and load it. The library is cached by content, so all checkouts of a machine share it."""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import tempfile
from pathlib import Path
from unittest import mock

import ninja
import torch
from filelock import FileLock
from torch.utils import cpp_extension

SOURCE = Path(__file__).with_name("device.cpp")
FLAGS = ["-std=c++23"]


def library_path() -> Path:
    """Return the cache file for this source code, its flags, the torch build and the CPU architecture."""
    inputs = [SOURCE.read_text(), *FLAGS, torch.__version__, str(torch.version.git_version), platform.machine()]
    digest = hashlib.sha256("\n".join(inputs).encode()).hexdigest()[:16]
    cache = os.environ.get("TORCH_EXTENSIONS_DIR") or cpp_extension.get_default_build_root()
    return Path(cache) / "magicid" / f"simgpu-{digest}.so"


def load_library() -> None:
    """Load the library into this process, compiling it first if it is not cached (about a minute).

    Raises:
        RuntimeError: The library is not cached and the machine has no C++ compiler.
    """
    library = library_path()
    library.parent.mkdir(parents=True, exist_ok=True)
    # The operating system releases this lock when a build is killed. torch's own lock is a file that would remain,
    # so every build gets a new directory.
    with FileLock(library.with_suffix(".lock")):
        if library.exists():
            torch.ops.load_library(library)
        else:
            _compile_and_load(library)


def _compile_and_load(library: Path) -> None:
    compiler = cpp_extension.get_cxx_compiler()
    if shutil.which(compiler) is None:
        raise RuntimeError(
            f"The simulated GPU needs a C++ compiler, and `{compiler}` was not found. "
            "Install one (`apt install g++` on Debian and Ubuntu), or set CXX to its path."
        )
    # DeepSpeed depends on the ninja package, but its program is on PATH only in an activated environment.
    path = os.pathsep.join([ninja.BIN_DIR, os.environ.get("PATH", os.defpath)])
    with tempfile.TemporaryDirectory(dir=library.parent) as directory, mock.patch.dict(os.environ, PATH=path):
        built = cpp_extension.load(
            "simgpu", [str(SOURCE)], extra_cflags=FLAGS, build_directory=directory, is_python_module=False
        )
        os.replace(built, library)
