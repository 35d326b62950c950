"""Lets a local Ray instance use an interpreter and a temporary folder whose paths Ray itself cannot handle."""

from __future__ import annotations

import os
import re
import shlex
import sys
import tempfile
from contextlib import suppress

from magicid.utils._links import short_symlink

# The path of a Unix socket may have 103 bytes on macOS and 107 on Linux, of which Ray's own names take about 72.
_MAX_FOLDER_BYTES = 30


def runtime_env() -> dict[str, str]:
    """Return the `runtime_env` with which Ray can start workers from this interpreter. Usually, it is empty.

    Ray gives bash the unquoted path of the interpreter whenever a worker has a `runtime_env`, as trainers do.
    """
    quoted = shlex.quote(sys.executable)
    return {} if quoted == sys.executable else {"py_executable": quoted}


def can_start_workers() -> bool:
    """Return False if a Ray node would split this interpreter's path, which no `runtime_env` can prevent."""
    return not re.search(r"""['"\\]""", sys.executable)


def shorten_temp_folders() -> None:
    """Replace a long or unusual TMPDIR or RAY_TMPDIR with a short symbolic link, so files stay on the chosen disk.

    Ray and multiprocessing create sockets there, and Ray finds its logs with a glob pattern. If no link can be made,
    the variable stays as it is.
    """
    for variable in ("TMPDIR", "RAY_TMPDIR"):
        folder = os.environ.get(variable)
        if not folder or (len(os.fsencode(folder)) <= _MAX_FOLDER_BYTES and shlex.quote(folder) == folder):
            continue
        with suppress(OSError):
            os.makedirs(folder, exist_ok=True)
            os.environ[variable] = str(short_symlink(folder))
            tempfile.tempdir = None  # The module reads TMPDIR again.


def temp_folder() -> str:
    """Return the folder in which Ray creates its temporary directory, by its real name."""
    return os.path.realpath(os.environ.get("RAY_TMPDIR") or os.environ.get("TMPDIR") or "/tmp")
