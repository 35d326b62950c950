"""Detects an AMD GPU without torch."""

from __future__ import annotations

import os

_AMD_DEVICE_FILE = "/dev/kfd"


def has_amd_device() -> bool:
    return os.path.exists(_AMD_DEVICE_FILE)
