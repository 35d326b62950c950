"""Reads the pinned packages from the lock files."""

from __future__ import annotations

import re

from packaging.utils import canonicalize_name

from tests.cluster.manifests import CLUSTER

IMAGE, DEV = "requirements.lock", "requirements-dev.lock"


def locked(*files: str) -> dict[str, str]:
    """Return the version of each package in the given lock files."""
    text = "".join((CLUSTER / file).read_text() for file in files)
    pins = re.findall(r"^([\w.-]+)==(\S+)(?: ; [^\\]+)? \\$", text, re.M)
    assert len(pins) == len(dict(pins)), "a package is locked twice"
    return {canonicalize_name(name): version for name, version in pins}
