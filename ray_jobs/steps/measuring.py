"""Evaluates published adapters on held-out prompts, and adds the metrics to their manifests.

Only the report and the manifests need these clips, so they are generated after publication.

Three models are compared: the base model, the adapter after supervised fine-tuning ("sft"), and the adapter after
preference training ("hpo"). `person.reference` is set only if preference training produced the published adapter.
"""

from __future__ import annotations

import ray

from magicid._faults import retry_outages
from magicid.adapters import _decisions, revisions
from magicid.adapters.versions import VERSION_LENGTH
from magicid.clips import wanted
from magicid.clips.wanted import AdapterFile
from magicid.evaluation import _early_stop, verified
from magicid.runs import ledger
from magicid.schema import CURVE_CLIP, EVALUATION_CLIP, Clip, Identity
from ray_jobs.job import Job
from ray_jobs.runtime.cluster import runs_ray_serve
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.steps import short_tasks


def is_enabled(job: Job) -> bool:
    """Return whether to evaluate. An evaluation that would delay videos runs only if approval is required."""
    settings = job.recipe.evaluation
    if not (settings.clips and settings.identity and job.heldout):
        return False
    return not _would_block_videos(job) or is_awaited_by_reviewers(job)


def is_awaited_by_reviewers(job: Job) -> bool:
    """Return whether the run requires approval, for which every version needs its held-out clips."""
    return retry_outages(lambda: _decisions.read_policy(job.run.location)).required


def shared_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the base model's evaluation clips if another person has the same class word, such as "woman".

    They get a pass of their own, so that two GPUs never generate the same clip for different people. On CPUs, starting
    that pass would take longer than generating a few clips twice.
    """
    class_word = person.identity.class_word
    rows = list(job.arrivals.rows.values())
    is_shared = any(row.class_word == class_word and row.id != person.id for row in rows)
    return _heldout_clips(job, person, "base") if is_shared and job.recipe.resources.generator.gpus else []


def choose_clip_count(job: Job, person: WaveMember) -> None:
    """Set `person.held_out_clips` from the clips that are measured so far. Raises StorageError."""
    settings = job.recipe.evaluation
    person.held_out_clips = settings.clips
    if _may_stop_early(job, person):
        version = person.adapter.sha256[:VERSION_LENGTH]
        rows = verified.read_held_out(job.run, person.id, version)
        person.held_out_clips = _early_stop.clips_needed(settings, rows, verified.of_version(rows, version))


def measured_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the clips to measure: those of the base model, the SFT adapter and the published HPO adapter.

    All have the same prompts and seeds. An unpublished SFT adapter is measured only for `evaluation.sft_identities`
    people. If `evaluation.every` is set, the list also has clips for the checkpoints of SFT and of the first HPO round,
    for learning curves.
    """
    identity = person.identity
    sft_steps = person.recipe.sft.steps
    clips = _heldout_clips(job, person, "base", identity)
    sft = person.trained.get("sft")  # a restored run has only the published adapters
    if sft and (not person.reference or _is_among_first(job, person, job.recipe.evaluation.sft_identities)):
        clips += _heldout_clips(job, person, "sft", identity, sft, sft_steps)
    if person.reference:
        clips += _heldout_clips(job, person, "hpo", identity, person.adapter, person.steps)
    for stage, steps_before in (("sft", 0), ("hpo", sft_steps)) if job.recipe.evaluation.every else ():
        adapters_by_step = job.run_task(short_tasks.kept_adapters, person.id, stage, job.recipe.evaluation.every)
        for step, adapter in adapters_by_step.items():
            if adapter != person.adapter:  # the published adapter is already listed
                clips += _heldout_clips(job, person, stage, identity, adapter, steps_before + step, CURVE_CLIP)
    return [clip for clip in clips if clip.seed < job.recipe.evaluation.seed + person.held_out_clips]


def add_metrics(job: Job, person: WaveMember) -> None:
    """Add the evaluation's results to the published adapter's manifest, clean up, and mark the person as done."""
    if clip_ids := [clip.clip_id for clip in person.clips_by_stage["evaluation"] if clip.kind == EVALUATION_CLIP]:
        job.run_task(short_tasks.add_metrics, person.id, person.adapter, "hpo" if person.reference else "sft", clip_ids)
        if job.recipe.rewards.extra:
            for change in job.run_task(short_tasks.reward_changes, person.id, clip_ids):
                job.log(f"held-out clips of {person.id}: {change}")
    keep_snapshots = bool(job.recipe.evaluation.every)
    job.clean_up(person.id, lambda: job.run_task(short_tasks.remove_unneeded_files, person.id, keep_snapshots))
    job.accounts.done(person.id)


def _heldout_clips(
    job: Job,
    person: WaveMember,
    method: str,
    identity: Identity | None = None,
    adapter: AdapterFile | None = None,
    step: int = 0,
    kind: str = EVALUATION_CLIP,
) -> list[Clip]:
    """List the clips to generate from the held-out prompts for `method`, which is "base", "sft" or "hpo".

    If `identity` is None, the clips belong to no person and no metrics are computed for them. The list is empty unless
    the evaluation is enabled.
    """
    if not is_enabled(job):
        return []
    return wanted.evaluation_clips(
        job.recipe, job.base_sha256, job.heldout, person.identity.class_word, method, identity, adapter, step, kind
    )


def _may_stop_early(job: Job, person: WaveMember) -> bool:
    """Return whether the recipe allows it, and the version is neither a pilot's variant nor already flagged."""
    settings = job.recipe.evaluation
    if not settings.stops or person.variant or _is_among_first(job, person, settings.stop_early_after):
        return False
    revision = revisions.read(job.run, person.id)
    return revision.promoted and not revision.warnings


def _is_among_first(job: Job, person: WaveMember, size: int) -> bool:
    """Return whether the person's id is among the run's first `size`. A size of 0 includes everyone."""
    records = list(job.accounts.ledger.records.values())
    active = (record for record in records if record.state not in (ledger.FAILED, ledger.CANCELLED))
    return not size or sum(record.identity_id < person.id for record in active) < size


def _would_block_videos(job: Job) -> bool:
    """Return whether this is the endpoint's job, and shares a single GPU with videos that would wait for hours."""
    return not job.arrivals.people and ray.cluster_resources().get("GPU") == 1 and runs_ray_serve()
