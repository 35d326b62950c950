"""Gives a folder a short and plain second name, for libraries that cannot handle its real path.

The links are in a private folder of the user, such as `/tmp/magicid-1000`, and stay there for other processes.
"""

from __future__ import annotations

import glob
import hashlib
import os
from contextlib import suppress
from pathlib import Path

PARENT = Path("/tmp")  # TMPDIR itself may be the path that needs a link.


def short_symlink(folder: str | Path) -> Path:
    """Return a symbolic link to a folder. Raises OSError if it cannot be created safely."""
    target = Path(folder).resolve()
    link = _plain_path(target)
    _link(link, target)
    return link


def glob_safe_folder(folder: Path) -> str:
    """Return a name under which insightface finds a folder's files. It reads the real path as a glob pattern.

    Raises:
        OSError: the path has brackets or other special characters, and the links cannot be created safely.
    """
    folder = folder.resolve()
    if not glob.has_magic(str(folder)):
        return str(folder)
    files = sorted(folder.iterdir())
    links = _plain_path(*files)  # insightface would resolve a link to the folder, but keeps links to its files.
    links.mkdir(exist_ok=True)
    for file in files:
        _link(links / file.name, file)
    return str(links)


def _plain_path(*targets: Path) -> Path:
    private = PARENT / f"magicid-{os.getuid()}"
    private.mkdir(mode=0o700, exist_ok=True)
    status = private.lstat()
    if status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise PermissionError(f"{private} is not a private folder of this user")
    return private / hashlib.sha256(b"\0".join(map(os.fsencode, targets))).hexdigest()[:8]


def _link(link: Path, target: Path) -> None:
    with suppress(FileExistsError):
        link.symlink_to(target)
    if link.readlink() != target:
        raise FileExistsError(f"{link} does not point to {target}")
