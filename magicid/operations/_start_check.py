"""The checks that `magicid check` and a starting job share: whether a run's models and settings will work.

A run first uses many of them after SFT, when it has already stored its recipe and the hashes of its models.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from huggingface_hub import constants

from magicid import schema, video_models
from magicid.clips import _expert_steps, distillation, wanted
from magicid.errors import BackboneError, MagicIDError, RecipeError, RewardError, StorageError
from magicid.models.download import cache, sources
from magicid.models.inspection.loaders import check_model, check_raft_file
from magicid.models.locations import is_only_remote, is_remote, require, resolve
from magicid.operations._model_trials import try_model
from magicid.operations.planning._tuning import BACKEND_PACKAGES
from magicid.operations.planning.findings import Finding, Level
from magicid.operations.planning.needed_models import model_locations
from magicid.recipe import FAST, STANDARD, Quality, Recipe
from magicid.rewards import registry
from magicid.runs.directory import Run
from magicid.storage import public_name
from magicid.training.losses.registry import decodes_faces
from magicid.utils import extras, machine

_BUNDLED = "world:"  # The package's own models are tested with it, so a start saves the seconds of loading them.


def check_job(recipe: Recipe, run: Run) -> list[str]:
    """Check a starting job's models and settings without writing to the run, and return the warnings.

    Raises:
        MagicIDError: a model or a setting would make the run fail. The message starts with its recipe key.
    """
    for key, location in model_locations(recipe).items():
        try:
            check_location(recipe, key, location)
        except (BackboneError, RewardError) as error:
            raise type(error)(f"{key}: {error.problem}", error.action) from error
    for reward in registry.extra(recipe):
        # The driver must neither hold a GPU's memory nor download a model.
        can_load = not (reward.pool(recipe).gpus or is_only_remote(reward.location(recipe)[1]))
        if can_load and (failure := registry.load_error(reward, recipe)):
            raise failure
    findings = [*check_recogniser_in_torch(recipe), *check_settings(recipe, run)]
    for finding in findings:
        if finding.level == "error":
            raise RecipeError(f"{finding.subject}: {finding.problem}", finding.action)
    warnings = [finding.line() for finding in findings if finding.level == "warning"]
    if not recipe.makes_fast_clips and (mismatch := fast_lora_error(recipe)):
        warnings.append(str(mismatch))
    return warnings


def fast_lora_error(recipe: Recipe) -> BackboneError | None:
    """Return why the recipe's distillation LoRA is unusable, or None if it is usable, bundled or not downloaded."""
    location = recipe.fast.lora
    if not location or (location.startswith(_BUNDLED) and recipe.backbone.path.startswith(_BUNDLED)):
        return None
    try:
        require(location)
    except MagicIDError:
        return None
    try:
        distillation.fit(recipe)
    except BackboneError as error:
        return error
    return None


def check_location(recipe: Recipe, key: str, location: str) -> str:
    """Check that a model exists and is usable, and return a message that says where it was found.

    A remote model is not downloaded, so only its files and their headers are checked.

    Args:
        key: the recipe key that names the model, such as `backbone.path`.

    Raises:
        BackboneError, RewardError, StorageError: the model is missing, damaged or of the wrong kind.
    """
    kind = recipe.backbone.kind
    if not is_only_remote(location):
        folder = cache.folder_of(location) if is_remote(location) else resolve(location)
        check_model(key, folder, kind)
        if not location.startswith(_BUNDLED):
            try_model(recipe, key, folder)
        found = f"found {public_name(location)}, copied to {folder}" if is_remote(location) else f"found {folder}"
    else:
        require(location)
        if repository := sources.hub_id(location):
            from magicid.models.download import hub

            hub.check_kind(key, hub.list_model_files(repository), kind)
        else:
            check_model(key, location, kind)
        found = f"found {public_name(location)}; each node fetches a copy when it first needs it"
    if key == "fast.lora" and (recipe.makes_fast_clips or not location.startswith(_BUNDLED)):
        return "; ".join([found, *distillation.fit(recipe)])
    return found


def check_recogniser_in_torch(recipe: Recipe) -> Iterator[Finding]:
    """Run the face recogniser in torch, as the face-identity loss does, unless it is bundled or not on this machine."""
    location = recipe.rewards.identity
    if not (recipe.hpo.steps and decodes_faces(recipe.hpo)) or location.startswith(_BUNDLED):
        return
    if is_only_remote(location):
        return
    from magicid.rewards.recogniser import Recogniser

    try:
        Recogniser.from_pretrained(resolve(location))
    except RewardError as error:
        yield Finding("error", "face-identity loss", error.problem, error.action)
    else:
        yield Finding("ok", "face-identity loss", "the recogniser gives the same embeddings in torch", "")


def check_settings(recipe: Recipe, run: Run | None) -> Iterator[Finding]:
    """Check the evaluation, the schedules and the speed-ups.

    A run that exists cannot change its recipe and must still resume, so only the speed-ups give it an error.
    """
    for finding in (*_evaluation(recipe), *_schedules(recipe)):
        is_too_late = finding.level == "error" and run is not None and _exists(run)
        yield replace(finding, level="warning") if is_too_late else finding
    yield from _speedups(recipe)


def _exists(run: Run) -> bool:
    try:
        return run.has("run.json")
    except StorageError:  # The check of the storage reports this.
        return False


def _evaluation(recipe: Recipe) -> Iterator[Finding]:
    """Yield an error for a metric model that is also a reward model, and check VBench."""
    evaluation = recipe.evaluation
    if not evaluation.clips:
        return
    for key in ("identity", "motion"):
        if (location := getattr(evaluation, key)) and location == getattr(recipe.rewards, key):
            problem = f"{location} is the reward's own network, so it cannot measure the result independently"
            yield Finding("error", f"evaluation.{key}", problem, "use a different model")
    if evaluation.vbench:
        try:
            check_raft_file(Path(evaluation.vbench))
            if importlib.util.find_spec("vbench") is None:
                raise BackboneError("evaluation.vbench needs the vbench package", extras.VBENCH)
        except BackboneError as error:
            yield Finding("error", "evaluation.vbench", error.problem, error.action)
        else:
            yield Finding("ok", "evaluation.vbench", f"found {evaluation.vbench}", "")


def _schedules(recipe: Recipe) -> Iterator[Finding]:
    """Yield an error for each sampling schedule that gives one of a model's two experts no step."""
    if len(video_models.get(recipe.backbone.kind).experts) == 1:
        return
    schedules: dict[str, tuple[Quality, int]] = {"sampling.steps": (STANDARD, 0)}
    uses_short_clips = (recipe.hpo.steps and recipe.repository.quality == STANDARD) or wanted.count_mode_clips(recipe)
    if uses_short_clips and recipe.repository.sampling_steps:
        schedules["repository.sampling_steps"] = (STANDARD, wanted.sampling_steps(recipe, schema.BASE_CLIP, STANDARD))
    if recipe.stills.steps and recipe.stills.due_steps(recipe.sft.steps):
        schedules["stills.steps"] = (STANDARD, recipe.stills.steps)
    if recipe.fast.lora:
        schedules["fast.noise_levels"] = (FAST, 0)
    boundary = _expert_steps.read_boundary(recipe) or _expert_steps.PUBLISHED_BOUNDARY
    for key, (quality, steps) in schedules.items():
        high_noise, low_noise = _expert_steps.levels_by_expert(recipe, quality, boundary, steps)
        if low_noise:  # The first step starts at 1, so the high-noise expert always has one.
            continue
        problem = (
            f"the low-noise expert gets no step: after the shift, the last one starts at the noise level "
            f"{high_noise[-1]:.3f}, but that expert takes over below {boundary:g}"
        )
        action = f"raise {key}, or lower sampling.shift"
        if quality == FAST:
            action = "give the levels before the shift, such as [1, 0.75, 0.5, 0.25], or lower fast.shift"
        yield Finding("error", key, problem, action)


def _speedups(recipe: Recipe) -> Iterator[Finding]:
    """Check the prerequisites of `backbone.compile` and `backbone.attention`, which only the GPU nodes need."""
    backbone = recipe.backbone
    if backbone.compile and not any(map(shutil.which, filter(None, (os.environ.get("CC"), "cc", "gcc", "clang")))):
        action = "install gcc on every node (the container image includes it), or unset backbone.compile"
        yield Finding("warning", "backbone.compile", "this machine has no C compiler, which Triton needs", action)
    if backbone.attention.endswith("_hub") and constants.HF_HUB_OFFLINE:
        problem = f"{backbone.attention} is fetched from the Hugging Face hub, and HF_HUB_OFFLINE is set here"
        yield Finding(
            "warning", "backbone.attention", problem, "set HF_HUB_OFFLINE=0 for the run; the image sets it to 1"
        )
    package = BACKEND_PACKAGES.get(backbone.attention)
    if package and importlib.util.find_spec(package) is None:
        level: Level = "error" if machine.local_gpus() else "warning"  # A head without a GPU does not need it.
        problem = f"{backbone.attention} needs the package {package}, which this machine lacks"
        yield Finding(level, "backbone.attention", problem, "install it on every GPU node, or unset backbone.attention")
