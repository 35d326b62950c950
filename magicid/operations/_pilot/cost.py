"""Estimates the work that a pilot still has to do. An interrupted training counts in full.

A pilot trains variants of a recipe on a few people to compare them. `DEFAULT` is the unchanged recipe. Variants with
the same fine-tuning (SFT) settings share that stage, and people with the same class word, such as "woman", share the
base model's clips.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from magicid import adapters, storage
from magicid.adapters import _measurements
from magicid.adapters.versions import VERSION_LENGTH
from magicid.clips import distillation
from magicid.errors import BackboneError
from magicid.operations._pilot import fast_mode, reuse
from magicid.operations._pilot.variants import DEFAULT, Variant
from magicid.operations.planning import plan
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.runs.directory import Run

# A variant evaluates only its final adapter. With these overrides, a plan has no clips of checkpoints, and lists the
# evaluation of SFT as a separate stage with `max_people`, which `_is_needed` then omits.
_FINAL_ADAPTER_ONLY = {"evaluation.every": 0, "evaluation.sft_identities": 1}


@dataclass
class Cost:
    """The remaining work of one variant for all people, with one HPO round. `hours` are H100-hours, and 0 on CPUs."""

    variant: Variant
    trained: int = 0
    reused: int = 0
    sft_steps: int = 0
    hpo_steps: int = 0
    hours: float = 0.0


def estimate(run: Run, recipe: Recipe, rows: Sequence[ManifestRow], variants: Sequence[Variant]) -> list[Cost]:
    """Return each variant's cost. Shared work counts for the first variant that needs it. Raises StorageError."""
    costs = [Cost(variant) for variant in variants]
    plans: dict[str, plan.Plan | None] = {}
    sft_folders: set[str] = set()
    clip_sets: set[tuple[object, ...]] = set()
    has_base_clips = bool(storage.list_names(run.path("clips")))
    class_words: set[str] = set()
    for cost in costs:
        job_recipe = recipe.with_overrides(cost.variant.job_overrides)
        if cost.variant.job_overrides:
            with suppress(BackboneError):  # An estimate does not need the LoRA, although earlier work has its hash.
                job_recipe = distillation.pin_lora_hash(job_recipe)
        for row in map(cost.variant.applied_to, rows):
            if reuse.existing_version(run, job_recipe, row):
                cost.reused += 1
                continue
            own = job_recipe.for_identity(row.overrides)
            if cost.variant != DEFAULT:
                own = own.with_overrides(_FINAL_ADAPTER_ONLY)
            folder = reuse.workspace(run, job_recipe, row).sft_folder
            has_sft = folder in sft_folders or run.has(f"{folder}/{adapters.WEIGHTS_NAME}")
            clip_set = _clip_set(folder, own)
            has_clips = clip_set in clip_sets or (has_sft and clip_set == _clip_set(folder, recipe))
            cost.trained += 1
            cost.sft_steps += 0 if has_sft else own.sft.steps
            cost.hpo_steps += own.hpo.steps
            if own.sha256 not in plans:
                plans[own.sha256] = plan.of_run(own)
            if planned := plans[own.sha256]:
                stages = [
                    stage for stage in planned.stages if _is_needed(stage, cost, has_sft=has_sft, has_clips=has_clips)
                ]
                cost.hours += sum(stage.hours(planned.speed) for stage in stages)
                cost.hours += 0 if has_base_clips or row.class_word in class_words else planned.hours(plan.CLASS_WORD)
            sft_folders.add(folder)
            clip_sets.add(clip_set)
            class_words.add(row.class_word)
    return costs


def of_missing_mode(run: Run, recipe: Recipe, rows: Sequence[ManifestRow]) -> Cost:
    """Return the cost of evaluating the default and the base model in a second mode. Raises StorageError."""
    mode = fast_mode.missing_mode(recipe)
    cost = Cost(Variant(f"{mode} mode"), reused=len(rows))

    def is_measured(row: ManifestRow) -> bool:
        manifest = reuse.existing_version(run, recipe, row)
        return bool(manifest and _measurements.read_mode(run, row.id, manifest["sha256"][:VERSION_LENGTH], mode))

    if planned := plan.of_run(fast_mode.in_mode(recipe, mode).with_overrides(_FINAL_ADAPTER_ONLY)):
        unmeasured = [row for row in rows if not is_measured(row)]
        repeats = {plan.EVALUATION: len(unmeasured), plan.CLASS_WORD: len({row.class_word for row in unmeasured})}
        stages = [stage for stage in planned.stages if not (stage.before_publication or stage.max_people)]
        cost.hours = sum(repeats[stage.per] * stage.hours(planned.speed) for stage in stages)
    return cost


def _clip_set(sft_folder: str, recipe: Recipe) -> tuple[object, ...]:
    """Return what decides an SFT adapter's training clips. Another set counts in full, even if it overlaps."""
    clips = recipe.repository
    return sft_folder, recipe.prompts.training, clips.trained_clips, clips.quality, recipe.backbone.cache


def _is_needed(stage: plan.Stage, cost: Cost, *, has_sft: bool, has_clips: bool) -> bool:
    """Return whether a stage runs for the person whom `cost` has just counted."""
    if stage.max_people and stage.per != plan.CLASS_WORD:
        return cost.variant == DEFAULT and cost.trained <= stage.max_people
    is_stored = has_clips if stage.busy == plan.CLIPS else has_sft
    return stage.per != plan.CLASS_WORD and not (is_stored and comes_with_sft(stage))


def comes_with_sft(stage: plan.Stage) -> bool:
    """Return whether a training that reuses an SFT adapter also reuses this stage's results."""
    return stage.per == plan.PERSON and stage.busy != plan.HPO and stage.name != plan.VALIDATION


def table(costs: Sequence[Cost]) -> tuple[list[str], list[list[str]]]:
    """Return the heads and the rows of the estimate, with a total. Hours are shown only if GPUs have work to do."""
    names = [*(cost.variant.name for cost in costs), "total"]
    counts = [[cost.trained, cost.reused, cost.sft_steps, cost.hpo_steps] for cost in costs]
    counts.append([sum(column) for column in zip(*counts)])
    heads = ["variant", "to train", "reused", "SFT steps", "HPO steps"]
    rows = [[name, *(f"{count:,}" for count in row)] for name, row in zip(names, counts)]
    if any(hours := [cost.hours for cost in costs]):
        heads.append("H100-hours")
        rows = [[*row, plan.format_hours(each) if each else "0"] for row, each in zip(rows, [*hours, sum(hours)])]
    return heads, rows
