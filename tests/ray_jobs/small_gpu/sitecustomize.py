"""Let a machine without a GPU or trained video weights stand in for one with both: see ../test_real_small_gpu.py.

Python imports this file at startup in every process that has this folder on its path. Each hook is applied when its
module is first imported, so processes that load no model start as quickly as usual.
"""

from __future__ import annotations

import os
from pathlib import Path

import wrapt

PHOTO = Path(__file__).parents[2] / "photos" / "a2.jpg"


def hook(module: str, name: str):
    """Return a decorator that wraps `module.name` as soon as the module is imported."""
    return lambda wrapper: wrapt.register_post_import_hook(
        lambda imported: wrapt.wrap_function_wrapper(imported, name, wrapper), module
    )


# ---- Stand-ins


@hook("magicid.operations.planning._fit", "estimate_needs")
def estimate_at_full_size(needs, instance, args, kwargs):
    """Estimate memory for the published models and the shipped clip size. Scaled-down models need no savings."""
    from magicid import recipe as recipes
    from magicid.operations.planning.sizes import published_sizes

    recipe, _, replica = args
    shipped = recipes.load(recipe.name)
    full_size = {f"sampling.{key}": getattr(shipped.sampling, key) for key in ("frames", "height", "width")}
    full_size["rewards.semantics_frames"] = shipped.rewards.semantics_frames
    return needs(recipe.with_overrides(full_size), published_sizes(shipped), replica)


@hook("magicid.models.backbones.pipeline", "PipelineBackbone.decode")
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


@hook("serve.replica.deployment", "assigned_device")
def compute_on_the_cpu(assigned_device, instance, args, kwargs):
    """A replica refuses to start if Ray gives it a GPU that torch cannot use."""
    return "cpu"


# ---- Observers, which change nothing


def observe(module: str, name: str, event: str) -> None:
    """Create the file `EVENT.PID` in the folder $MAGICID_TEST_EVENTS when a process calls `module.name`."""

    @hook(module, name)
    def record(function, instance, args, kwargs):
        Path(os.environ["MAGICID_TEST_EVENTS"], f"{event}.{os.getpid()}").touch()
        return function(*args, **kwargs)


observe("ray_jobs.clips.stages", "GenerateClips.__init__", "generator")
observe("ray_jobs.clips.stages", "ScoreSemantics.__init__", "scorer")
observe("ray_jobs.training.worker", "TrainingWorker.__init__", "trainer")
observe("serve.replica.deployment", "assigned_device", "replica")
observe("magicid.models.backbones.offload", "apply_group_offloading", "offloaded_text_encoder")
observe("magicid.models.backbones.offload", "_to_host", "offloaded_activations")
observe("diffusers.models.autoencoders.autoencoder_kl_wan", "AutoencoderKLWan.tiled_decode", "tiled_decode")
