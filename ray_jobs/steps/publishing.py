"""Publishes a person's adapter: optionally a preview after SFT, and then the finished version.

Publishing stores the LoRA weights and a JSON description (the manifest) as a version in the run directory. Training has
two stages: supervised fine-tuning (SFT), and then rounds of preference training (HPO).

The finished version is the SFT adapter if HPO made that worse. A preview of the same weights then becomes that version.

A further version of an identity is first compared with the version that is being served. It is promoted by moving the
alias `prod`, so that `magicid adapters rollback` can undo the change. If it validates worse, it is kept but held back.
It need not beat a rejected version. An adapter from a trial of other settings (a pilot's variant) is
neither compared nor promoted.
"""

from __future__ import annotations

from dataclasses import replace

from magicid import adapters
from magicid.adapters import _earlier_warnings, revisions
from magicid.adapters.versions import VERSION_LENGTH
from magicid.clips import wanted
from magicid.errors import MagicIDError
from magicid.method import retention
from magicid.method._warnings import adapter_warnings
from magicid.operations import _lost_versions
from magicid.runs import lifecycle
from magicid.runs.directory import training_uri
from magicid.schema import Clip, Retention
from ray_jobs.job import Job
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.steps import short_tasks


def choose_start(job: Job, person: WaveMember) -> None:
    """Skip the training of a revision that has published its version, and verify the version that another continues.

    Raises:
        AdapterError: the continued version is missing or damaged.
    """
    if person.has_version:  # A pilot reuses it.
        return
    if person.revision.published:
        _resume_after_publication(job, person)
    elif continued := person.revision.continued_adapter(person.id):
        job.run_task(short_tasks.adapter_file, continued.uri, continued.sha256)


def _resume_after_publication(job: Job, person: WaveMember) -> None:
    """Leave only the evaluation, or the publication of a missing version's stored weights, or else end the person."""
    revision = person.revision
    record = job.accounts.ledger.records[person.id]
    if revision.warnings is None:  # The plan was lost, or an earlier release wrote it.
        _earlier_warnings.keep(job.run, person.id, revision)
    manifests = adapters.list_manifests(job.run.location, person.id)
    finished = {ref.version: each for ref, each in manifests if adapters.release_of(each) not in revisions.PROVISIONAL}
    if manifest := finished.get(revision.published):
        if revision.warnings is None:
            person.revision = replace(revision, warnings=manifest.get("warnings"))
        person.resume_from_version(manifest)
        return
    if finished:  # An operator has deleted this version and kept another.
        _report_version(job, person, revision)
    elif source := job.run_task(_lost_versions.find_source, person.id, revision.published):
        if source == training_uri(person.id, "sft", adapters.WEIGHTS_NAME):
            person.skips_hpo = True
            person.sft_fallback = record.sft_fallback
        return  # The stages find their stored results. `Job.train` and `publish` allow no others.
    else:
        published = lifecycle.Published(revision.published, revision.number, revision.promoted, record.sft_fallback)
        job.accounts.ledger.apply(person.id, published)
        job.accounts.reject("identity", person.id, _lost_versions.missing_version(person.id, revision.published))
    person.has_version = True
    job.accounts.done(person.id)


def publish_preview(job: Job, person: WaveMember) -> None:
    """Publish the SFT adapter as a preview if the recipe asks for one and the person has no finished version."""
    if person.recipe.sft.preview and not (person.skips_hpo or person.revision.published):
        manifest = _manifest(job, person, adapters.PREVIEW)
        if version := job.run_task(short_tasks.publish_preview, person.id, person.adapter, manifest):
            job.accounts.previewed(person.id, version)


def plan_comparison(job: Job, person: WaveMember) -> None:
    """Store the clips that compare a further version with the served one in `person.comparison`.

    None are needed if the last accepted HPO round started from the served version, because its validation clips have
    made that comparison. Without HPO, the run has no reward models for a comparison.
    """
    is_published = person.revision.published == person.adapter.sha256[:VERSION_LENGTH]
    if person.revision.number == 1 or is_published or person.variant or not person.recipe.hpo.steps:
        return
    served = job.run_task(short_tasks.training_base_adapter, person.id)
    if served is None or served.sha256 == person.adapter.sha256:
        return
    if person.scores and person.reference and person.reference.sha256 == served.sha256:
        return
    if job.run_task(short_tasks.succeeds_rejected_version, person.id):
        return
    recipe = person.validation_recipe(decides_promotion=True)
    old, new = (
        wanted.candidate_clips(recipe, job.base_sha256, job.prompts_of(person), person.identity, adapter, 0)
        for adapter in (served, person.adapter)
    )
    person.comparison = (old, new)


def comparison_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the clips that `plan_comparison` chose, if any."""
    if person.comparison is None:
        return []
    old, new = person.comparison
    return old + new


def publish(job: Job, person: WaveMember) -> None:
    """Publish the person's finished adapter, and flag it if it lacks HPO, is held back, or has a low reward."""
    if person.has_version:
        if not person.variant:  # A pilot has already reported the version that it reuses.
            _report_version(job, person, person.revision)
        return
    if not person.adapter.sha256.startswith(person.revision.published):  # A revision publishes only one version.
        raise _lost_versions.missing_version(person.id, person.revision.published)
    release = adapters.HELD if _is_worse(job, person) else adapters.FINAL
    manifest = _manifest(job, person, adapters.PILOT if person.variant else release)
    manifest = replace(manifest, retention=_retention(job, person))
    rounds = range(person.revision.first_round, person.last_accepted_round + 1)
    start = job.run.retention(person.id, rounds[-1]) if rounds else None
    warnings = adapter_warnings(
        person.recipe,
        person.scores,
        sft_fallback=person.sft_fallback,
        loss_to_sft=person.loss_to_sft,
        start=start,
        is_held=manifest.release == adapters.HELD,
    )
    revision = job.run_task(short_tasks.publish, person.id, person.adapter, manifest, rounds, warnings)
    _report_version(job, person, replace(revision, warnings=list(warnings.values())))


def _report_version(job: Job, person: WaveMember, revision: revisions.Revision) -> None:
    """Record and log the version that a revision has published, with its warnings."""
    job.accounts.published(
        person.id, revision.published, revision.number, promoted=revision.promoted, sft_fallback=person.sft_fallback
    )
    for warning in revision.warnings or ():
        job.accounts.reject("adapter", person.id, MagicIDError(*warning))
    if not (revision.promoted or person.variant):
        job.accounts.reject("adapter", person.id, revisions.held_back(person.id, revision.published))


def _is_worse(job: Job, person: WaveMember) -> bool:
    """Return whether the person's adapter validates worse than the served one. Raises MagicIDError if clips failed."""
    may_be_held = person.is_worse or person.comparison is not None
    if may_be_held and job.run_task(short_tasks.succeeds_rejected_version, person.id):
        return False
    if person.comparison is None:
        return person.is_worse
    old_ids, new_ids = ([clip.clip_id for clip in clips] for clips in person.comparison)
    generated = {clip.clip_id for clip in person.clips_by_stage["publish"]}
    if generated.isdisjoint(old_ids) or generated.isdisjoint(new_ids):
        problem = "the new version cannot be compared with the served one, because the clips of one of them failed"
        raise MagicIDError(problem, "see the clips' errors, and run again")
    return job.run_task(short_tasks.is_worse, person.id, old_ids, new_ids, person.recipe)


def _retention(job: Job, person: WaveMember) -> dict[str, float]:
    """Return the shares of the base model's rewards that remained after SFT and after HPO, for the manifest."""
    if continued := person.revision.continues[:VERSION_LENGTH]:  # after a rollback, round 1 is another version's
        earlier = revisions.retention_of(job.run, person.id, continued)
        sft = Retention(earlier.get("sft_motion"), earlier.get("sft_prompt"))
    else:
        sft = job.run.retention(person.id)
    return retention.for_manifest(sft, person.scores if person.reference else None)


def _manifest(job: Job, person: WaveMember, release: str) -> adapters.AdapterManifest:
    return adapters.AdapterManifest(
        owner=person.identity.owner,
        consent=person.identity.consent or "",
        class_word=person.identity.class_word,
        base_sha256=job.base_sha256,
        recipe_sha256=person.recipe.content_sha256,
        rank=person.recipe.lora.rank,
        alpha=person.recipe.lora.alpha,
        reference_sha256=(person.reference or person.adapter).sha256,
        release=release,
        training_revision=person.revision.number,
        steps=person.steps,
        sft_fallback=person.sft_fallback,
        variant=person.variant,
    )
