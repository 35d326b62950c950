"""Makes the local disk refuse to remove some files."""

import errno

from fsspec.implementations.local import LocalFileSystem


def refuse_removal(monkeypatch, *texts):
    """Deny the removal of every path that contains one of the texts."""
    remove = LocalFileSystem.rm

    def refuse(self, path, **options):
        if any(text in str(path) for text in texts):
            raise PermissionError(errno.EACCES, "Permission denied")
        return remove(self, path, **options)

    monkeypatch.setattr(LocalFileSystem, "rm", refuse)
