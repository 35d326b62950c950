"""Makes a running process use S3 credentials that were renewed in AWS's shared files.

botocore renews the credentials of roles and of single sign-on by itself, but it reads keys from a file only once.
"""

from __future__ import annotations

import os
import threading

import fsspec

_FILES = {"AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials", "AWS_CONFIG_FILE": "~/.aws/config"}
_seen_versions: dict[str, tuple[int, ...]] = {}  # by environment variable
_lock = threading.Lock()


def forget_client_if_credentials_changed() -> None:
    """Drop fsspec's cached S3 clients if a credentials file has changed since the previous call."""
    with _lock:
        versions = {variable: _version(os.environ.get(variable, default)) for variable, default in _FILES.items()}
        if _seen_versions and versions != _seen_versions:
            fsspec.get_filesystem_class("s3").clear_instance_cache()
        _seen_versions.update(versions)


def _version(file: str) -> tuple[int, ...]:
    try:
        status = os.stat(os.path.expanduser(file))
    except OSError:  # botocore does without the file too
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns
