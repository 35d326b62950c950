"""Replaces a plan's assumed speeds with measured ones: those of a user's rehearsal, or else the shipped ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from magicid.operations.planning import compilation
from magicid.operations.planning._estimate import Plan, qualities
from magicid.operations.planning._host_time import HostWork
from magicid.operations.planning._machine import card_of_device
from magicid.operations.planning._stages import CLIPS, HPO, SFT, Stage
from magicid.operations.planning._streaming_time import COPY_GB_S, slowdown, video_copy_seconds
from magicid.operations.planning.compilation_obstacles import compilation_obstacle
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.rehearsal_rows import Row
from magicid.operations.planning.shipped_speeds import shipped_rows
from magicid.operations.planning.sizes import sizes
from magicid.operations.planning.video_time import VideoTime, rating_seconds, text_seconds
from magicid.recipe import Quality, Recipe

TIMED_PARTS = {CLIPS: "transformer", SFT: "sft", HPO: "hpo"}
"""The part of a rehearsal that gives the speed of each category of stages."""
_LEAST_COMPUTING = 0.05  # of a part's time; its copies may have been quicker than those that were timed alone


def with_measurements(planned: Plan, rows: Sequence[Row], *, uses_shipped: bool = True) -> Plan:
    """Apply the speeds that were measured for the plan's settings on its GPU model. Call this once for a plan.

    Args:
        rows: a user's rehearsals, which take precedence.
        uses_shipped: whether magicid's own measurements stand in for the parts that `rows` lacks.
    """
    recipe = planned._job.recipe
    costs = Costs(recipe, sizes(recipe))
    own = [row for row in rows if row.part == "mp4" or card_of_device(row.device).title == planned.card.title]
    shipped = shipped_rows(costs, planned.card) if uses_shipped else []
    # A compiled training's speed says nothing about a job that will not compile it.
    compiled = {busy for busy in (SFT, HPO) if _compiles(costs, busy, planned.stages, planned.speed)}
    own, shipped = (
        [row for row in each if not row.is_compiled or row.part in (*compiled, "transformer")]
        for each in (own, shipped)
    )
    latest = latest_rows(recipe, [*shipped, *own])
    if latest.keys() <= {"mp4"}:  # It says nothing about this GPU.
        return planned
    if "transformer" in latest:
        planned = replace(planned, share=latest["transformer"].uncompiled_tflops / planned.card.tflops)
    gb_s = _copy_gb_s(latest)
    job, endpoint = (
        fit and replace(fit, slowdown=slowdown(fit.recipe, costs.sizes, trains=fit.replica is None, gb_s=gb_s))
        for fit in (planned.job, planned.endpoint)
    )
    rehearsed = latest_rows(recipe, own)
    return replace(
        planned,
        job=job,
        endpoint=endpoint,
        copy_gb_s=gb_s,
        stages=measured_stages(planned.stages, costs, latest, planned.speed),
        measured=tuple(latest),
        rehearsed=() if rehearsed.keys() <= {"mp4"} else tuple(rehearsed),
        measured_videos=_served_videos(Costs(planned._endpoint.recipe, costs.sizes), latest),
    )


def measured_stages(stages: Sequence[Stage], costs: Costs, latest: dict[str, Row], speed: float) -> list[Stage]:
    """Return the stages with their measured speeds, as fractions of `speed`, which is that of an uncompiled clip."""
    vae_speed, mp4_s = _vae_and_mp4(costs, latest, speed)
    has_timed_single_frames = "sft" in latest and costs.recipe.sft.trained_frames == 1

    def with_measured_transformer(stage: Stage) -> Stage:
        if not (row := latest.get(TIMED_PARTS[stage.busy])):
            return stage
        # The plan counts one person's clips. A job generates many people's together, and may then compile after all.
        is_compiled = row.is_compiled and (stage.busy != CLIPS or _compiles(costs, CLIPS, [stage], speed))
        flops_per_s = 1e12 * (row.tflops if is_compiled else row.uncompiled_tflops)

        def within_measurement(work: HostWork) -> HostWork:
            """Limit the host's assumed seconds to the passes' measured time, which includes the real host's work."""
            if work.is_single_frame and not has_timed_single_frames:
                return work
            return replace(work, seconds=min(work.seconds, work.share * stage.flops / flops_per_s))

        return replace(
            stage,
            is_measured=True,
            speed_factor=flops_per_s / speed,
            single_frame_flops=0.0 if has_timed_single_frames else stage.single_frame_flops,
            host_work=tuple(map(within_measurement, stage.host_work)),
            compiling_s=compilation.compiling_seconds(costs.sizes, stage.busy) if is_compiled else 0.0,
            compiled_saving=compilation.SAVED_SHARE[stage.busy] if is_compiled else 0.0,
        )

    return [
        replace(
            with_measured_transformer(stage),
            vae_speed=vae_speed / speed,
            mp4_s=stage.mp4_s * mp4_s / costs.mp4_seconds(),
            copy_s=stage.offload_s + (stage.copy_s - stage.offload_s) * COPY_GB_S / _copy_gb_s(latest),
        )
        for stage in stages
    ]


def served_videos(recipe: Recipe, rows: Iterable[Row]) -> dict[Quality, VideoTime]:
    """Estimate one served video of each quality on the measured device; empty until the transformer is measured."""
    return _served_videos(Costs(recipe, sizes(recipe)), latest_rows(recipe, rows))


def _served_videos(costs: Costs, latest: dict[str, Row]) -> dict[Quality, VideoTime]:
    if not (row := latest.get("transformer")):
        return {}
    recipe = costs.recipe
    pass_s = row.seconds if recipe.backbone.compile else row.uncompiled_s or row.seconds
    vae_speed, mp4_s = _vae_and_mp4(costs, latest, row.uncompiled_tflops * 1e12)
    return {
        quality: VideoTime(
            text_seconds(costs),
            recipe.passes(quality) * pass_s,
            costs.decoding() / vae_speed,
            mp4_s,
            rating_seconds(recipe),
            video_copy_seconds(recipe, costs.sizes, quality, _copy_gb_s(latest)),
        )
        for quality in qualities(recipe)
    }


def _compiles(costs: Costs, busy: str, stages: Sequence[Stage], speed: float) -> bool:
    """Return whether a process compiles for those of the stages that belong to a category."""
    wanted = costs.recipe.backbone.compile
    if wanted is None:
        seconds = sum(stage.transformer_seconds(speed) for stage in stages if stage.busy == busy)
        wanted = compilation.repays(costs.sizes, busy, seconds)
    return wanted and not compilation_obstacle(costs.recipe, busy)


def latest_rows(recipe: Recipe, rows: Iterable[Row]) -> dict[str, Row]:
    """Return the last measurement of each part for this recipe, without the time that copies took."""
    measured = (row for row in rows if has_measurement(row))
    # The speed of copies belongs to the machine, and holds for every recipe.
    latest = {row.part: row for row in measured if row.recipe[1] == recipe.content_sha256 or row.part == "copy"}
    return {part: _without_copies(row, _copy_gb_s(latest)) for part, row in latest.items()}


def has_measurement(row: Row) -> bool:
    """Return whether a part ran to its end."""
    return bool(row.seconds if row.part in ("mp4", "copy") else row.tflops)


def _copy_gb_s(latest: dict[str, Row]) -> float:
    return latest["copy"].copied_gb / latest["copy"].seconds if "copy" in latest else COPY_GB_S


def _without_copies(row: Row, gb_s: float) -> Row:
    """Subtract the copies from a part's time, because a plan adds those of its own memory settings."""
    if row.part == "copy" or not (row.copied_gb or row.offload_s):
        return row
    computing = max(_LEAST_COMPUTING, 1 - (row.copied_gb / gb_s + row.offload_s) / row.seconds)
    seconds, uncompiled_s = (computing * each for each in (row.seconds, row.uncompiled_s))
    return replace(row, seconds=seconds, uncompiled_s=uncompiled_s, tflops=row.tflops / computing)


def _vae_and_mp4(costs: Costs, latest: dict[str, Row], speed: float) -> tuple[float, float]:
    """Return the VAE's FLOPs per second, as the plan counts them, and the seconds of one MP4."""
    vae_speed = costs.vae_speed() * speed
    if (vae := latest.get("vae")) and vae.seconds and (flops := costs.encoding() + costs.decoding()):
        vae_speed = flops / vae.seconds
    return vae_speed, latest["mp4"].seconds if "mp4" in latest else costs.mp4_seconds()
