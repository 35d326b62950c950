"""Imports the model libraries of a worker process without the cost of garbage collection."""

from __future__ import annotations

import atexit
import gc
import importlib
import sys


def preload(*modules: str) -> None:
    """Import the modules that are not imported yet, with Python's cyclic garbage collector paused.

    torch, diffusers and transformers create about a million objects that live as long as the process. The collector
    would scan them many times, which takes an eighth of the import time. All objects that exist afterwards are excluded
    from later collections, so call this function before a model is loaded.
    """
    missing = [module for module in modules if module not in sys.modules]
    if not missing:
        return
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        for module in missing:
            importlib.import_module(module)
        gc.freeze()
        atexit.register(gc.unfreeze)  # otherwise Triton reports its frozen objects as leaks
    finally:
        if was_enabled:
            gc.enable()
