"""Compares standard sampling with fast mode, which takes a few steps with a distillation LoRA, for `magicid pilot`.

Both use the adapters of the unchanged recipe, the pilot's default variant. The run's own evaluation has already
measured one of the two modes. A `Side` holds one mode's per-clip metrics.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from magicid.adapters import _measurements
from magicid.evaluation import _criteria, _modes, verified
from magicid.evaluation._comparison.compared import Advice, Comparison
from magicid.evaluation._comparison.differences import WORSE
from magicid.evaluation._comparison.sides import Side
from magicid.operations._pilot.variants import DEFAULT
from magicid.operations.planning import plan
from magicid.recipe import FAST, STANDARD, Quality, Recipe
from magicid.runs.directory import Run
from magicid.schema import MetricRow

_SETTINGS = {
    "evaluation": ("For the evaluation, add to the run's command", f"--evaluation.quality={FAST}"),
    "batch": ("For a batch, give its table this column and value", f"quality={FAST}"),
    "endpoint": ("For the endpoint, add to magicid serve", f"default_quality={FAST}"),
}


def missing_mode(recipe: Recipe) -> Quality:
    """Return the mode in which the run's own evaluation does not judge an adapter."""
    return STANDARD if recipe.evaluation.quality == FAST else FAST


def in_mode(recipe: Recipe, mode: Quality) -> Recipe:
    """Return the recipe that evaluates in this mode."""
    return recipe.with_overrides({"evaluation.quality": mode})


def read_side(run: Run, recipe: Recipe, default: Side, mode: Quality, failed: Mapping[str, str]) -> Side:
    """Read the default's versions in one mode. Only the clips decide who is ready, because the training is the same.

    Args:
        failed: The reason for each person who could not be measured in the `missing_mode`.

    Raises:
        StorageError: The run cannot be read.
    """
    is_added = mode == missing_mode(recipe)
    missing = dict(failed) if is_added else {}
    rows = []
    ready = set()
    problems = {}
    base_rows: dict[Quality, list[MetricRow]] = {STANDARD: [], FAST: []}
    for person, version in default.versions.items():
        if person in missing:
            continue
        by_mode = {
            recipe.evaluation.judged_quality: verified.read_held_out(run, person, version),
            missing_mode(recipe): _measurements.read_mode(run, person, version, missing_mode(recipe)),
        }
        for each_mode, its_rows in by_mode.items():
            base_rows[each_mode] += [row for row in its_rows if row.method == "base"]
        stored = by_mode[mode]
        own = verified.of_version(stored, version)
        rows += [replace(row, video_uri=row.video_uri and run.path(row.video_uri)) for row in own]
        measured = _criteria.measure(recipe.evaluation, own, [row for row in stored if row.method == "base"])
        if measured.problems:
            problems[person] = measured.problems[0].problem
        else:
            ready.add(person)
    notes = ['"ready" judges only the clips here, and ignores the training\'s warnings']
    return Side(
        f"{mode} mode",
        rows,
        run,
        missing=missing,
        ready=ready,
        setup=default.setup,
        notes=notes,
        photos=default.photos,
        problems=problems,
        quality=mode,
        base_motion=_modes.BaseMotion.of(base_rows[FAST], base_rows[STANDARD]) if mode == FAST else None,
    )


def advise(modes: Comparison, recipe: Recipe, recommended: str) -> Advice:
    """Say whether to use fast mode, given its comparison with the standard mode and the recommended variant's name."""
    standard, fast = modes.sides
    conclusion = modes.conclusion(fast)
    sentences = [f"With the adapters of {DEFAULT.name}, fast mode {conclusion.reason}."]
    if not conclusion.is_acceptable:
        if recipe.evaluation.quality == FAST:
            sentences.append("The variants were compared in fast mode, and their recipe files keep that evaluation.")
        headline = "Fast mode is worse" if conclusion.outcome == WORSE else "Fast mode is inconclusive"
        return Advice(headline, sentences, {}, {"use": False, "settings": {}})
    if fast.cost and standard.cost:
        sentences.append(f"With a fast evaluation, a person costs an estimated {fast.cost} instead of {standard.cost}.")
    sentences.append(_describe_video_saving(recipe))
    if recommended != DEFAULT.name and recipe.evaluation.quality != FAST:
        sentences.append(f"{recommended} was not tried in fast mode. To do so, add --evaluation.quality=both.")
    settings = {purpose: setting for purpose, (_, setting) in _SETTINGS.items()}
    return Advice("Fast mode is no worse", sentences, dict(_SETTINGS.values()), {"use": True, "settings": settings})


def _describe_video_saving(recipe: Recipe) -> str:
    if not (planned := plan.of_run(recipe)):
        return f"A video takes {recipe.passes(FAST)} transformer passes instead of {recipe.passes(STANDARD)}."
    videos = planned.served_videos()
    return (
        f"A video takes an estimated {videos[FAST].total:.0f} seconds on one {planned.card.title} "
        f"instead of {videos[STANDARD].total:.0f}."
    )
