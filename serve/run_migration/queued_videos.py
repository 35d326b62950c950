"""Resolves the unfinished videos again for a successor, which has other adapters and sampling settings."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

import sqlalchemy as sa

from magicid import adapters, storage
from magicid.errors import AdapterError, MagicIDError, RecipeError, StorageError
from magicid.people.privacy import permission
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from magicid.storage._single_files import read_if_present
from magicid.videos._generation.options import VideoOptions
from magicid.videos._generation.rules import RequestRules
from serve.database import Database
from serve.records.job_rows import to_job
from serve.run_migration.accounts import Stores
from serve.run_migration.pair import served_recipe
from serve.run_migration.successor import served_version
from serve.schema import OPEN, Job, Target, VideoRequest
from serve.settings import ServeSettings
from serve.tables import jobs


def resolve(stores: Stores, run: Run, recipe: Recipe) -> tuple[list[Job], dict[str, str]]:
    """Return the videos as the successor generates them, and the problem of each other one. Raises StorageError."""
    with stores.database.reading() as connection:
        unfinished = list(map(to_job, connection.execute(sa.select(jobs).where(jobs.c.status.in_(OPEN))).mappings()))
    old_recipe = served_recipe(stores.settings)
    refusals = permission.read(
        run.location, only={str(each.identity_id) for job in unfinished for each in job.adapters}
    )
    resolved = []
    problems = {}
    for job in unfinished:
        if any(refusals.why(str(each.identity_id)) for each in job.adapters):  # The video fails in either run.
            continue
        try:
            request = _request(job.request, old_recipe, recipe, stores.settings)
            _check_source(job, request, run, recipe)
            further = tuple(replace(each, target=_target(each.target, run)) for each in job.further)
            resolved.append(replace(job, request=request, target=_target(job.target, run), further=further))
        except StorageError:
            raise
        except MagicIDError as error:
            problems[job.id] = error.problem
    return resolved, problems


def store(database: Database, resolved: list[Job]) -> None:
    """Write the results of `resolve` in one transaction. The videos keep their places in the queue."""
    with database.session() as connection:
        for job in resolved:
            update = sa.update(jobs).values(
                target=asdict(job.target),
                location=job.target.location,
                further=[asdict(each) for each in job.further] or None,
                request=asdict(job.request),
                steps=job.request.steps,
            )
            connection.execute(update.where(jobs.c.id == job.id))


def _target(target: Target, run: Run) -> Target:
    if not target.identity_id:
        return target
    adapter = served_version(run, target.identity_id)
    if adapter is None or str(adapters.read_manifest(adapter.location).get("owner") or "") != (target.owner or ""):
        raise AdapterError(f"{target.identity_id} has no usable version in the new run", "train or approve one")
    model = f"{target.model.rpartition('@')[0]}@{adapter.version}"
    return replace(target, model=model, version=adapter.version, location=adapter.location)


def _request(request: VideoRequest, old: Recipe, new: Recipe, settings: ServeSettings) -> VideoRequest:
    """Return the request with the new recipe's defaults in place of the old one's, and the nearest size and length."""
    defaults = old.sampling_for(request.quality)
    sampling = new.sampling_for(request.quality)
    rules = RequestRules(new, settings.max_frames, max(request.steps, sampling.steps))
    stored = {
        "size": (request.size, None if request.source else f"{defaults.width}x{defaults.height}"),
        "fps": (request.fps, None if request.source else defaults.fps),
        "num_inference_steps": (request.steps, defaults.steps),
        "guidance_scale": (request.guidance_scale, defaults.guidance_scale),
    }
    chosen: dict[str, Any] = {name: value for name, (value, default) in stored.items() if value != default}
    if request.frames != defaults.frames:
        chosen["num_frames"] = min(rules.frames, key=lambda frames: abs(frames - request.frames))
    chosen |= {
        name: getattr(request, name) for name in ("seed", "quality", "candidates", "require_verified", "steering")
    }
    # The texts were accepted before, and measuring them again would need the new model's tokenizer on this machine.
    fitted = rules.request("", VideoOptions.model_construct(**chosen), request.people, request.strangers)
    texts = replace(fitted, prompt=request.prompt, negative_prompt=request.negative_prompt)
    return replace(texts, lora_scale=request.lora_scale, source=request.source)


def _check_source(job: Job, request: VideoRequest, run: Run, recipe: Recipe) -> None:
    """Raise RecipeError if the successor cannot start from the video's photo or earlier video."""
    if (source := request.source) is None:
        return
    if source.kind == "video":
        fits = request.size == job.request.size
    else:
        fits = storage.sha256_bytes(read_if_present(run.path(source.uri)) or b"") == source.sha256
    if not fits or recipe.backbone.why_no_first_frame():
        raise RecipeError(f"the new run cannot start from its {source.kind}", "let the old endpoint finish it")
