"""Makes the local disk refuse to remove some files, or refuse everything."""

import errno
from contextlib import contextmanager

from fsspec.implementations.local import LocalFileSystem


def refuse_removal(monkeypatch, *texts):
    """Deny the removal of every path that contains one of the texts."""
    remove = LocalFileSystem.rm

    def refuse(self, path, **options):
        if any(text in str(path) for text in texts):
            raise PermissionError(errno.EACCES, "Permission denied")
        return remove(self, path, **options)

    monkeypatch.setattr(LocalFileSystem, "rm", refuse)


@contextmanager
def outage(folder):
    """Make every read, listing and write in a folder fail, even for root, by linking its path to itself."""
    folder.mkdir(exist_ok=True)
    moved = folder.rename(folder.with_suffix(".unavailable"))
    folder.symlink_to(folder)
    try:
        yield
    finally:
        folder.unlink()
        moved.rename(folder)
