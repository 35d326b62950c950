"""Let a machine without a GPU or trained video weights stand in for one with both: see ../test_real_small_gpu.py.

Python imports this file at startup in every process that has this folder on its path.
"""

from __future__ import annotations

from tests.ray_jobs.process_hooks import hook, observe, show_faces

# ---- Stand-ins


def at_full_size(function, instance, args, kwargs):
    """Estimate memory for the published models and the shipped clip size. Scaled-down models need no savings."""
    from magicid import recipe as recipes
    from magicid.operations.planning.sizes import published_sizes

    recipe, _, *others = args
    shipped = recipes.load(recipe.name)
    full_size = {f"sampling.{key}": getattr(shipped.sampling, key) for key in ("frames", "height", "width")}
    full_size["rewards.semantics_frames"] = shipped.rewards.semantics_frames
    return function(recipe.with_overrides(full_size), published_sizes(shipped), *others)


hook("magicid.operations.planning._fit", "estimate_needs")(at_full_size)
hook("magicid.operations.engine_tuning", "kept_blocks")(at_full_size)
show_faces()


@hook("serve.replica.deployment", "assigned_device")
def compute_on_the_cpu(assigned_device, instance, args, kwargs):
    """A replica refuses to start if Ray gives it a GPU that torch cannot use."""
    return "cpu"


# ---- Observers, which change nothing


observe("ray_jobs.clips.stages", "GenerateClips.__init__", "generator")
observe("ray_jobs.clips.stages", "ScoreSemantics.__init__", "scorer")
observe("ray_jobs.training.worker", "TrainingWorker.__init__", "trainer")
observe("serve.replica.deployment", "assigned_device", "replica")
observe("magicid.models.backbones.offload", "apply_group_offloading", "offloaded_text_encoder")
observe("magicid.models.backbones.offload", "_to_host", "offloaded_activations")
observe("diffusers.models.autoencoders.autoencoder_kl_wan", "AutoencoderKLWan.tiled_decode", "tiled_decode")
