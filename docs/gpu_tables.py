"""Generates the manual's tables of estimated GPU memory and hours."""

from __future__ import annotations

import math

from docs.formatting import code_list, table
from magicid import recipe as recipes
from magicid.operations.planning import cards, fitting, plan
from magicid.operations.planning.memory import Replica
from magicid.operations.planning.sizes import published_sizes

# The usable GiB of the smallest common GPU of each size -> the size that it is sold as
GPU_SIZES = {cards.get(name).gib: size for name, size in {"l4": "24 GB", "l40s": "48 GB", "h100": "80 GB"}.items()}


def blocks() -> dict[str, str]:
    """Return the text of each generated block by its name."""
    return {
        "gpu-summary": gpu_summary(),
        "gpu-details": gpu_details(),
        "full-length": full_length(),
        "hours": hours(),
        "waiting-times": waiting_times(),
        "fast-video": fast_video(),
    }


def gpu_recipes() -> list[recipes.Recipe]:
    """Return the shipped GPU recipes, cheapest first, with a model path under which no local folder is read."""
    shipped = [recipes.load(name) for name in recipes.shipped()]
    published = [
        recipe.with_overrides(
            {"backbone.path": f"hf://{published_sizes(recipe).model.published_as(recipe.backbone.path).repository}"}
        )
        for recipe in shipped
        if recipe.resources.worker_gpus
    ]
    return sorted(published, key=lambda recipe: plan.plan(recipe).total(1))


def _smallest_fit(recipe: recipes.Recipe) -> tuple[fitting.Fit, fitting.Fit]:
    fits = (
        fitting.fit_job_and_endpoint(recipe, published_sizes(recipe), gib, explicit=["backbone.storage_dtype"])
        for gib in GPU_SIZES
    )
    return next((job, endpoint) for job, endpoint in fits if job.fits and endpoint.fits)


def gpu_summary() -> str:
    rows = []
    for recipe in gpu_recipes():
        if recipe.name != "hunyuan-paper":  # It reproduces the paper, and is too slow for a product.
            job, _ = _smallest_fit(recipe)
            rows.append([f"`{recipe.name}`", GPU_SIZES[job.gpu_gib], f"{plan.plan(recipe).hours_on(1, 20):,.0f}"])
    return table(["Recipe", "[One GPU with](docs/gpus.md)", "H100-hours for 20 people"], rows, left=2)


def gpu_details() -> str:
    rows = []
    for recipe in gpu_recipes():
        job, endpoint = _smallest_fit(recipe)
        peaks = [f"{need.total:.1f}" for need in (*job.needs.values(), *endpoint.needs.values())]
        headroom = f"{job.headroom_gib:.1f} / {endpoint.headroom_gib:.1f}"
        settings = [code_list(key.rpartition(".")[2] for key in fit.chosen) or "none" for fit in (job, endpoint)]
        host = math.ceil(max(job.host_gib, endpoint.host_gib))
        rows.append([f"`{recipe.name}`", f"{job.gpu_gib:g} GiB", *settings, *peaks, headroom, host])
    heads = ["Recipe", "Usable", "Enabled for the job", "Enabled for the endpoint"]
    heads += ["Trainer", "Generator", "Motion scorer", "Prompt scorer", "Replica", "Headroom: job / endpoint"]
    return table([*heads, "Host memory"], rows, left=4)


def full_length() -> str:
    rows = []
    for recipe in gpu_recipes():
        if frames := published_sizes(recipe).model.full_frames:
            rows.append([f"`{recipe.name}`", frames, *(_full_length_on(recipe, frames, gib) for gib in GPU_SIZES)])
    return table(["Recipe", "`max_frames`", *GPU_SIZES.values()], rows, left=1)


def _full_length_on(recipe: recipes.Recipe, frames: int, gpu_gib: float) -> str:
    size = published_sizes(recipe)
    usual = fitting.fit(recipe, size, gpu_gib, explicit=["backbone.storage_dtype"], replica=Replica())
    if not usual.fits:
        return "–"
    replica = Replica(max_frames=frames)
    if (longest := fitting.most_frames(usual.recipe, size, gpu_gib, replica)) < frames:
        return f"at most {longest} frames"
    return f"{fitting.require_fit(recipe, size, gpu_gib, replica=replica).peak_gib:.1f} GiB"


def hours() -> str:
    kinds = (plan.PERSON, plan.EVALUATION, plan.CLASS_WORD)
    rows = []
    for recipe in gpu_recipes():
        planned = plan.plan(recipe)
        hours = [*(planned.hours(kind) for kind in kinds), planned.round_hours()]
        rows.append([f"`{recipe.name}`", *map(plan.format_hours, hours)])
    heads = ["Recipe", "One person", "That person's evaluation", "Base-model clips, once per class word"]
    return table([*heads, "A further HPO round"], rows, left=1)


def waiting_times() -> str:
    rows = []
    for recipe in gpu_recipes():
        planned = plan.plan(recipe)
        hours = [planned.hours_to_first_adapter(preview=preview) for preview in (True, False)]
        videos = [f"{seconds.total:.3g} s" for seconds in planned.served_videos().values()]
        cells = [*(f"{plan.format_hours(value)} h" for value in hours), *[*videos, "–"][:2], recipe.passes("standard")]
        rows.append([f"`{recipe.name}`", *cells])
    heads = ["Recipe", "Preview", "Final adapter", "Standard video", "Fast video"]
    return table([*heads, "Transformer passes, standard"], rows, left=1)


def fast_video() -> str:
    (recipe,) = (recipe for recipe in gpu_recipes() if recipe.name == "wan-480p")
    rows = []
    for gpus, compiled in ((1, False), (4, False), (4, True)):
        seconds = plan.plan(recipe.with_overrides({"backbone.compile": compiled})).served_videos(gpus)["fast"]
        parts = (seconds.text, seconds.transformer, seconds.decoding, seconds.rating, seconds.mp4, seconds.total)
        rows.append([gpus, str(compiled).lower(), *(f"{part:.1f}" for part in parts)])
    heads = ["`replica_gpus`", "`backbone.compile`", "Text", "Transformer", "Decoding", "Face rating", "MP4", "Total"]
    return table(heads, rows, left=2)
