"""Makes changes to a local folder's entries survive a power loss.

Flushing a file stores its content, but not its name. A link, a rename or a removal is stored only when its folder is
flushed too, or when the file system next commits its journal, which ext4 does every five seconds.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path


def flush_parent(path: str | Path) -> None:
    """Wait until the disk has stored the creation, replacement or removal of a file or folder.

    Mounts that cannot flush a folder are tolerated, and so is a folder that is unreadable or has just been removed.

    Raises:
        OSError: The disk reports an I/O error, so the change may be lost.
    """
    try:
        descriptor = os.open(Path(path).parent, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno == errno.EIO:
            raise


def make_folder(path: str | Path, mode: int = 0o777) -> None:
    """Create a folder and its missing parents, and flush their names. `mode` applies only to the folder itself.

    Raises:
        OSError: A folder cannot be created.
    """
    folder = Path(path)
    if not folder.is_dir():
        if not folder.parent.exists():
            make_folder(folder.parent)
        folder.mkdir(mode, exist_ok=True)
        flush_parent(folder)
