"""Describes a recipe's sampling, so that another program can reproduce it with an exported adapter."""

from __future__ import annotations

from pathlib import Path

from magicid import video_models
from magicid.errors import BackboneError
from magicid.recipe import Recipe
from magicid.utils.terminal import escape_controls
from magicid.video_models.base import VideoModel

_PUBLISHED_BOUNDARY = 0.875  # `boundary_ratio` in the model_index.json of Wan 2.2 A14B.


def describe_sampling(recipe: Recipe) -> list[str]:
    """Return the lines that state a recipe's sampling settings. Raises BackboneError if its model is unknown."""
    sampling = recipe.sampling
    model = video_models.get(recipe.backbone.kind)
    lines = [
        f"the run samples {sampling.frames} frames of {sampling.width}x{sampling.height} at {sampling.fps} fps, "
        f"with {sampling.steps} steps and shift {sampling.shift:g}",
        "use the Euler sampler with evenly spaced timesteps (in ComfyUI, `euler` and `simple`)",
    ]
    if len(model.experts) > 1:
        lines += _describe_experts(recipe, model)
    elif _has_embedded_guidance(recipe, model):
        guidance = f"classifier-free guidance (cfg) {model.true_guidance(sampling):g}"
        lines.append(f"use embedded guidance {sampling.guidance_scale:g} and {guidance}")
    else:
        lines.append(f"use classifier-free guidance (cfg) {model.true_guidance(sampling):g}")
    if model.uses_negative(sampling):
        lines.append(f"its negative prompt is: {escape_controls(sampling.negative_prompt) or '(empty)'}")
    if sampling.steering:
        lines.append("the endpoint also steers videos toward the face, so compare them with `steering` set to 0")
    return lines


def _has_embedded_guidance(recipe: Recipe, model: VideoModel) -> bool:
    """Return whether `guidance_scale` is an input of the transformer, which leaves classifier-free guidance alone."""
    stronger = recipe.sampling.model_copy(update={"guidance_scale": recipe.sampling.guidance_scale + 1})
    return model.true_guidance(stronger) == model.true_guidance(recipe.sampling)


def _describe_experts(recipe: Recipe, model: VideoModel) -> list[str]:
    from magicid.models.backbones.experts import experts_for
    from magicid.models.backbones.scheduler import EvenStepsScheduler

    sampling = recipe.sampling
    try:
        boundary = model.boundary(video_models.read_index(Path(recipe.backbone.path).expanduser()))
        lines = [f"the experts switch at the noise level {boundary:g}:"]
    except (BackboneError, KeyError):  # An export must not download the model.
        boundary = _PUBLISHED_BOUNDARY
        lines = [f"the published experts switch at the noise level {boundary:g}:"]
    scheduler = EvenStepsScheduler(shift=sampling.shift)
    model.set_steps(scheduler, sampling.steps)
    experts = experts_for(scheduler.timesteps, boundary)
    start = 0
    for expert, name in enumerate(("high-noise", "low-noise")):
        end = start + experts.count(expert)
        lines.append(
            f"  {name}: {end - start} steps (start_at_step {start}, end_at_step {end}) "
            f"with classifier-free guidance (cfg) {model.true_guidance(sampling, expert):g}"
        )
        start = end
    return lines
