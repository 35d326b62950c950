"""Estimates a run's cost before it starts: GPU-hours for each stage and person, and memory for each process.

time = FLOPs / (utilisation * the GPU's peak speed). costs.py counts the FLOPs. The utilisation is an assumption, and
measurements.py replaces it where it was measured. The times include streamed weights, the clips' VAE and MP4 work, and
the GPU's wait for its host (_host_time.py).

_budget.py adds model loading, the reward models, the photos' masks and captions, storage, and idle GPUs.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import asdict, replace
from typing import Any

from magicid.errors import MagicIDError
from magicid.operations.planning import _fitting, cards
from magicid.operations.planning._budget import budget, gpus_of_one_training
from magicid.operations.planning._estimate import Plan, qualities
from magicid.operations.planning._stages import (
    CACHE_FACTOR,
    CLASS_WORD,
    CLIPS,
    EVALUATION,
    HPO,
    PERSON,
    PHOTOS,
    SFT,
    SINGLE_FRAME_SPEED,
    STILLS,
    VALIDATION,
    Stage,
    stages,
)
from magicid.operations.planning.cards import Card
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.measurements import with_measurements
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe

__all__ = [
    "CACHE_FACTOR",
    "CLASS_WORD",
    "CLIPS",
    "EVALUATION",
    "HPO",
    "PERSON",
    "PHOTOS",
    "SFT",
    "SHARE",
    "SINGLE_FRAME_SPEED",
    "STILLS",
    "VALIDATION",
    "Plan",
    "Stage",
    "format_hours",
    "of_run",
    "plan",
    "qualities",
    "sentence",
    "stages",
    "to_json",
    "without_imports",
]

SHARE = cards.CARDS["h100"].share  # the fraction of an H100's peak speed; `Card.share` gives that of other GPUs


def plan(
    recipe: Recipe, card: Card = cards.CARDS["h100"], share: float | None = SHARE, explicit: Collection[str] = ()
) -> Plan:
    """Estimate the GPU time and the memory of a recipe.

    Args:
        share: the fraction of the GPU's peak speed on clips. The default suits an H100, and None uses `card.share`.
        explicit: dotted recipe keys that the user set, which are not changed to fit the GPU.

    Raises:
        BackboneError: a model folder exists, but its sizes cannot be read.
    """
    model_sizes = sizes(recipe)
    job, endpoint = _fitting.fit_job_and_endpoint(recipe, model_sizes, card.gib, explicit)
    needs = {**job.needs, **endpoint.needs}
    costs = Costs(job.recipe, model_sizes)
    videos = {quality: costs.video(quality) for quality in qualities(recipe)}
    return Plan(
        recipe, model_sizes.source, stages(recipe, costs), card, share or card.share, needs, job, endpoint, videos
    )


def without_imports(recipe: Recipe, card: Card | None = None) -> Plan:
    """Plan without the extra rewards' packages. The times include the training on their pairs. Raises like `plan`."""
    plain = recipe.without_extra_rewards()
    planned = plan(plain, card, share=None) if card else plan(plain)
    fitted = recipe.model_copy(update={"memory": planned._job.recipe.memory})
    return replace(planned, stages=stages(plain, Costs(fitted, sizes(plain))))


def of_run(recipe: Recipe, card: Card | None = None) -> Plan | None:
    """Return the cost estimate that is shown next to a run's measured cost, for a GPU model or else an H100.

    Returns None if the run uses no GPU, or if the model's sizes cannot be read.
    """
    if not recipe.resources.worker_gpus:
        return None
    try:
        return with_measurements(without_imports(recipe, card), rows=())
    except MagicIDError:
        return None


def format_hours(hours: float) -> str:
    """Format hours with about two significant digits."""
    if hours < 0.01:
        return "under 0.01"
    return f"{hours:,.0f}" if hours >= 100 else f"{hours:.1f}" if hours >= 1 else f"{hours:.2f}"


def sentence(planned: Plan) -> str:
    """Say in one line how many GPU-hours a run of one person takes, as `magicid plan` does."""
    total = budget(planned, people=1, gpus=gpus_of_one_training(planned.recipe))
    return (
        f"a run of one person takes an estimated {format_hours(total.gpu_hours)} GPU-hours on the "
        f"{planned.card.title}; `magicid plan` estimates more people and other GPUs"
    )


def to_json(planned: Plan, people: int, gpus: int) -> dict[str, Any]:
    """Return the plan as JSON values for scripts. Keys are never removed, but new ones may be added.

    recipe, sizes     the recipe's name; where the model's sizes were read
    gpu, share        {name, tflops, gib}; the fraction of that peak on clips. An unlisted GPU's tflops are measured
    share_is_timed    whether published timings support this GPU's default share
    measured          the parts of `magicid rehearse` whose measurements were used
    rehearsed         those among them that come from the given rehearsal, instead of being shipped with magicid
    stages            [{name, amount, per, busy_with, flops, vae_flops, gpu_hours, max_people, is_measured}]; per:
                      person, evaluation or class word; max_people: the most people for whom it runs, or 0 for all
    gpu_hours         {person, evaluation, class_word, all}; all is for `people` who share a class word
    gpu_hours_cached  the same with `backbone.cache` enabled, for the clips with a published speed-up
    gpu_hours_range   {least, typical, most}: `all` by how early evaluations stop. The other keys assume no stop
    people, gpus      the arguments of this function
    hours             a lower bound on the time until all are finished on `gpus` GPUs
    first_adapter_hours  {final, preview}: the time until a run of one person publishes on `gpus` GPUs
    round_gpu_hours   the cost of one further HPO round for one person, which `gpu_hours` does not include
    video_seconds     quality -> the GPU-seconds of sampling one served video
    served_videos     [{quality, gpus, text, transformer, decoding, mp4, rating, copying, total}]: seconds of one video
    memory_gib        process -> estimated GPU memory with the chosen settings
    host_memory_gib   process -> estimated host memory
    fits              process -> whether it fits on the GPU: yes or no
    chosen            {job, endpoint}: the memory-saving settings that would be enabled, by key

    `magicid plan --json` adds the only key that includes loading, scoring, idle GPUs and typical early stops:

    budget            {fits, hours, gpu_hours, uses, cost}: whether the job fits, its duration on `gpus` GPUs, the
                      GPU-hours to rent, the same by use, and their cost at --price or null. It also has
                      first_adapter_hours, preview_hours and storage_bytes {models, run}
    """
    card = planned.card
    fits = {"job": planned.job, "endpoint": planned.endpoint}
    return {
        "recipe": planned.recipe.name,
        "sizes": planned.source,
        "gpu": {"name": card.title, "tflops": card.tflops, "gib": card.gib},
        "share": planned.share,
        "share_is_timed": card.is_timed,
        "measured": list(planned.measured),
        "rehearsed": list(planned.rehearsed),
        "stages": [
            {
                "name": stage.name,
                "amount": stage.amount,
                "per": stage.per,
                "busy_with": stage.busy,
                "flops": stage.flops,
                "vae_flops": stage.vae_flops,
                "gpu_hours": stage.hours(planned.speed),
                "max_people": stage.max_people,
                "is_measured": stage.is_measured,
            }
            for stage in planned.stages
        ],
        "gpu_hours": _hours(planned, people),
        "gpu_hours_cached": _hours(planned.with_cache(), people),
        "gpu_hours_range": planned.totals_with_early_stop(people),
        "people": people,
        "gpus": gpus,
        "hours": planned.hours_on(gpus, people),
        "first_adapter_hours": {
            "final": planned.hours_to_first_adapter(gpus),
            "preview": planned.hours_to_first_adapter(gpus, preview=True),
        },
        "round_gpu_hours": planned.round_hours(),
        "video_seconds": planned.video_seconds(),
        "served_videos": [
            {"quality": quality, "gpus": size, **asdict(seconds), "total": seconds.total}
            for size in planned.replica_sizes(gpus)
            for quality, seconds in planned.served_videos(size).items()
        ],
        "memory_gib": {name: need.total for name, need in planned.memory.items()},
        "host_memory_gib": {name: need.host for name, need in planned.memory.items()},
        "chosen": {name: dict(fit.chosen) for name, fit in fits.items() if fit},
        "fits": {name: planned.fits(need) for name, need in planned.memory.items()},
    }


def _hours(planned: Plan, people: int) -> dict[str, float]:
    return {
        "person": planned.hours(PERSON),
        "evaluation": planned.hours(EVALUATION),
        "class_word": planned.hours(CLASS_WORD),
        "all": planned.total(people),
    }
