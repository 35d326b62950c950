"""Filters what native code writes to standard error, which Python's logging and `sys.stderr` never see."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_STDERR = 2
_DRAIN_S = 0.2  # Child processes inherit the pipe, so it may stay open long after the block.


@contextmanager
def without_lines(containing: bytes) -> Iterator[None]:
    """Drop the block's lines on standard error that contain this text. All other lines pass at once."""
    original = os.dup(_STDERR)
    reader, writer = os.pipe()
    thread = threading.Thread(target=_forward, args=(reader, os.dup(original), containing), daemon=True)
    thread.start()
    os.dup2(writer, _STDERR)
    os.close(writer)
    try:
        yield
    finally:
        os.dup2(original, _STDERR)
        os.close(original)
        thread.join(_DRAIN_S)


def _forward(source: int, target: int, unwanted: bytes) -> None:
    with open(source, "rb") as lines, open(target, "wb", buffering=0) as output:
        for line in lines:
            if unwanted not in line:
                with suppress(OSError):  # The writers must not block if the terminal is gone.
                    output.write(line)
