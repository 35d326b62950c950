"""Populates a model folder under a file lock, so that only one of several processes downloads it."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from filelock import Timeout

from magicid.errors import BackboneError, StorageError
from magicid.models.download._progress import watching_download
from magicid.utils._causes import causes
from magicid.utils._file_locks import file_lock

_log = logging.getLogger(__name__)


def fill(folder: Path, what: str, is_whole: Callable[[], bool], make: Callable[[Path], None]) -> None:
    """Populate a temporary folder by calling `make`, then rename it to `folder`.

    A file lock lets only one process do this at a time. Nothing is done if `folder` is already complete.

    Args:
        what: The model's name, for the log message of waiting processes.
        is_whole: Function that returns whether `folder` is already complete.
        make: Function that writes the model's files into the folder it is given. That is normally the temporary folder,
            which may contain files from an interrupted call. If `folder` exists but is incomplete, `make` receives
            `folder` itself.

    Raises:
        BackboneError: The folder is not writable.
    """
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with watching_download(place(folder), what), _acquire_lock(folder, what):
            if is_whole():
                return
            working = place(folder)
            working.mkdir(exist_ok=True)
            make(working)
            if working != folder:
                working.rename(folder)
    except (OSError, StorageError) as error:
        if isinstance(error, StorageError) and not lack_of_space(error):
            raise
        raise BackboneError(
            f"cannot write {folder}: {lack_of_space(error) or error}",
            "free some space, correct its permissions, or choose another folder (MAGICID_MODEL_CACHE for the cache)",
        ) from error


def lack_of_space(error: BaseException | None) -> str:
    """Return the system's message if a full disk or an exceeded quota caused an error, and otherwise ""."""
    for cause in causes(error):
        for code in (errno.ENOSPC, errno.EDQUOT):
            # The Hub's native downloader reports the system's error only as text.
            if getattr(cause, "errno", None) == code or os.strerror(code) in str(cause):
                return os.strerror(code)
    return ""


def place(folder: Path) -> Path:
    """Return the folder to download into: `folder` if it exists, or else a hidden temporary folder next to it."""
    return folder if folder.exists() else folder.with_name(f".{folder.name}.partial")


def _acquire_lock(folder: Path, model_name: str) -> AbstractContextManager[Any]:
    """Acquire the folder's lock, logging a warning if another process holds it."""
    lock = file_lock(folder.with_name(f".{folder.name}.lock"))
    try:
        return lock.acquire(timeout=0)
    except Timeout:
        _log.warning("another process is downloading %s; waiting for it", model_name)
        return lock.acquire()
