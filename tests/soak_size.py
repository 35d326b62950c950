"""The two sizes of the soak tests. The small one has every assertion, but fewer people, requests and faults."""

from __future__ import annotations

import os


def sized(*, full, small):
    """Return `small` under `make soak SOAK_SIZE=small`, and otherwise `full`."""
    size = os.environ.get("SOAK_SIZE") or "full"
    if size not in ("full", "small"):
        raise ValueError(f"SOAK_SIZE is {size!r}. Set it to full or small.")
    return small if size == "small" else full
