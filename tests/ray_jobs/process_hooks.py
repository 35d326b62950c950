"""Hooks for the `sitecustomize` files of tests that run a job with narrow video models.

Each hook is applied when its module is first imported, so processes that load no model start as quickly as usual.
"""

from __future__ import annotations

import os
from pathlib import Path

import wrapt

PHOTO = Path(__file__).parents[1] / "photos" / "a2.jpg"


def hook(module: str, name: str):
    """Return a decorator that wraps `module.name` as soon as the module is imported."""
    return lambda wrapper: wrapt.register_post_import_hook(
        lambda imported: wrapt.wrap_function_wrapper(imported, name, wrapper), module
    )


def observe(module: str, name: str, event: str) -> None:
    """Create the file `EVENT.PID` in the folder $MAGICID_TEST_EVENTS when a process calls `module.name`."""

    @hook(module, name)
    def record(function, instance, args, kwargs):
        Path(os.environ["MAGICID_TEST_EVENTS"], f"{event}.{os.getpid()}").touch()
        return function(*args, **kwargs)


def show_a_face(decode, backbone, args, kwargs):
    """Blend a photograph, whose head sways, into every decoded clip and still.

    Random weights draw no face. Without one, the job stops after SFT, and without motion there are no pairs.
    """
    import numpy as np
    from PIL import Image, ImageOps

    clips = decode(*args, **kwargs)
    frames, height, width = clips.shape[1:4]
    with Image.open(PHOTO) as photo:
        picture = np.asarray(ImageOps.pad(photo.convert("RGB"), (width, height), color="gray"))
    pictures = np.repeat(picture[None], frames, axis=0)
    head = np.s_[: height * 2 // 3, (width - height // 2) // 2 : (width + height // 2) // 2]
    for number, frame in enumerate(pictures):
        frame[head] = np.roll(picture, 2 * number, axis=1)[head]
    return (0.98 * pictures + 0.02 * clips).astype(np.uint8)


def show_faces() -> None:
    """Apply `show_a_face` to every video model of this process."""
    hook("magicid.models.backbones.pipeline", "PipelineBackbone.decode")(show_a_face)
