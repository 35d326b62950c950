"""Generates the manual's tables of estimated GPU memory and hours."""

from __future__ import annotations

import math

from docs.generators import published_timings
from docs.generators.formatting import code_list, table
from magicid import recipe as recipes
from magicid.operations.planning import cards, fitting, plan
from magicid.operations.planning._budget import budget
from magicid.operations.planning.memory import Replica
from magicid.operations.planning.sizes import published_sizes

# The usable GiB of the smallest common GPU of each size -> the size that it is sold as
GPU_SIZES = {cards.get(name).gib: size for name, size in {"l4": "24 GB", "l40s": "48 GB", "h100": "80 GB"}.items()}
RESIDENT = ["backbone.storage_dtype", *fitting._STREAMING]  # Keeping these keys unset leaves all weights on the GPU.
LARGE_RUN = {"people": 500, "gpus": 64}


def blocks() -> dict[str, str]:
    """Return the text of each generated block by its name."""
    return {
        "gpu-summary": gpu_summary(),
        "gpu-details": gpu_details(),
        "streamed": streamed(),
        "gpu-models": gpu_models(),
        "published-timings": published_timings.comparison(),
        "cost-of-a-person": cost_of_a_person(),
        "budgets": budgets(),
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
    fits = (fitting.fit_job_and_endpoint(recipe, published_sizes(recipe), gib, explicit=RESIDENT) for gib in GPU_SIZES)
    return next((job, endpoint) for job, endpoint in fits if job.fits and endpoint.fits)


def gpu_summary() -> str:
    rows = []
    for recipe in gpu_recipes():
        if recipe.name != "hunyuan-paper":  # It reproduces the paper, and is too slow for a product.
            job, _ = _smallest_fit(recipe)
            streaming = fitting.fit_job_and_endpoint(recipe, published_sizes(recipe), min(GPU_SIZES))
            smallest = GPU_SIZES[min(GPU_SIZES) if all(fit.fits for fit in streaming) else job.gpu_gib]
            hours = budget(plan.plan(recipe), people=20, gpus=1).gpu_hours
            rows.append([f"`{recipe.name}`", smallest, GPU_SIZES[job.gpu_gib], f"{hours:,.0f}"])
    heads = ["Recipe", "[One GPU with](docs/gpus.md)", "Without [streamed weights](docs/gpus.md#streamed-weights)"]
    return table([*heads, "H100-hours for 20 people"], rows, left=3)


def _recipe(name: str) -> recipes.Recipe:
    return next(recipe for recipe in gpu_recipes() if recipe.name == name)


def cost_of_a_person() -> str:
    hours = budget(plan.plan(_recipe("wan-480p")), **LARGE_RUN).gpu_hours / LARGE_RUN["people"]
    return (
        f"**Plan with {hours:.1f} H100-hours per person** for hundreds of people with `wan-480p`, including loading, "
        "scoring and idle GPUs.\n"
    )


def budgets() -> str:
    runs = [{"people": 1, "gpus": 1}, {"people": 20, "gpus": 4}, LARGE_RUN]
    cases = [(recipe, "h100") for recipe in gpu_recipes() if recipe.name not in ("wan-trial", "hunyuan-paper")]
    cases += [(_recipe("wan-480p"), gpu) for gpu in ("a100", "l40s", "rtx5090", "rtx4090")]
    rows = []
    for recipe, gpu in cases:
        planned = plan.plan(recipe, cards.get(gpu), share=None)
        hours = [budget(planned, **run).gpu_hours / run["people"] for run in runs]
        rows.append([f"`{recipe.name}`", planned.card.title, *map(plan.format_hours, hours)])
    return table(["Recipe", "GPU", "1 person on 1 GPU", "20 people on 4", "500 people on 64"], rows, left=2)


def gpu_models() -> str:
    rows = [
        [f"`{key}`", f"{card.gib:g}", f"{card.tflops:,.0f}", f"{card.share:.0%}{'' if card.is_timed else ' (assumed)'}"]
        for key, card in cards.CARDS.items()
    ]
    return table(["`--gpu`", "Usable GiB", "Peak TFLOP/s", "Share of the peak on clips"], rows, left=1)


def streamed() -> str:
    rows = []
    for name in ("hunyuan-480p", "wan-480p", "wan22-480p"):
        for gpu in ("rtx4090", "rtx5090"):
            planned = plan.plan(_recipe(name), cards.get(gpu), share=None)
            job = planned.job
            endpoint = planned.endpoint
            shares = [job.recipe.memory.stream_for_training, job.recipe.memory.stream_for_generation]
            shares.append(endpoint.recipe.memory.stream_for_generation)
            person = budget(planned, people=1, gpus=1)
            video = planned.served_videos()["standard"]
            rows.append(
                [
                    f"`{name}`",
                    planned.card.title,
                    " / ".join(f"{share:.0%}" for share in shares),
                    f"{math.ceil(job.host_gib)} / {math.ceil(endpoint.host_gib)}",
                    f"{person.hours:.0f} ({person.uses['streaming']:.1f})",
                    f"{video.total / 60:.0f} ({video.copying / 60:.1f})",
                ]
            )
    heads = ["Recipe", "GPU", "Streamed: trainer / generator / replica", "Host GiB: job / replica"]
    return table([*heads, "Hours for one person (copying)", "Minutes for a video (copying)"], rows, left=2)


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
    usual = fitting.fit(recipe, size, gpu_gib, replica=Replica())
    replica = Replica(max_frames=frames)
    if (longest := fitting.most_frames(recipe.with_overrides(usual.lossy), size, gpu_gib, replica)) < frames:
        return f"at most {longest} frames"
    found = fitting.require_fit(recipe, size, gpu_gib, replica=replica)
    return f"{found.peak_gib:.1f} GiB{', streamed' if found.slowdown else ''}"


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
    recipe = _recipe("wan-480p")
    rows = []
    for gpus, compiled in ((1, False), (4, False), (4, True)):
        seconds = plan.plan(recipe.with_overrides({"backbone.compile": compiled})).served_videos(gpus)["fast"]
        parts = (seconds.text, seconds.transformer, seconds.decoding, seconds.rating, seconds.mp4, seconds.total)
        rows.append([gpus, str(compiled).lower(), *(f"{part:.1f}" for part in parts)])
    heads = ["`replica_gpus`", "`backbone.compile`", "Text", "Transformer", "Decoding", "Face rating", "MP4", "Total"]
    return table(heads, rows, left=2)
