"""The MagicID method, which turns each person's photos into a published video adapter.

It processes one group of people (a wave) at a time. Each stage checks which of its outputs are missing from the run
directory, computes them, and writes them there. Resuming therefore needs no extra logic. Ray Data generates and scores
the clips. Ray Train runs SFT and HPO, which is a variant of Diffusion-DPO. If a person fails, the reason is recorded
and the others continue.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from magicid.adapters import candidates
from magicid.clips import wanted
from magicid.clips.wanted import AdapterFile
from magicid.people.manifests import ManifestRow
from magicid.recipe.needed import needs_base
from magicid.schema import (
    CURVE_CLIP,
    EVALUATION_CLIP,
    STATIC_CLIP,
    TRAINED_CLIP,
    Clip,
    Identity,
    Made,
    ScoredClip,
)
from ray_jobs import short_tasks
from ray_jobs.job import Job, WaveMember


def customize(job: Job, rows: Sequence[ManifestRow]) -> None:
    """Run all stages for one group of people, from checking photos to publishing. People who fail drop out."""
    people = job.check(rows)
    people = job.make("photo clips", people, photo_clips)
    people = job.train("sft", people, photo_examples)
    people = job.make("trained clips", people, trained_clips)
    people = job.each("pairs", people, choose_pairs)
    people = job.train("hpo", people)
    people = job.make("validation clips", people, candidate_clips)
    people = job.each("validation clips", people, choose_adapter)
    people = job.make("evaluation", people, evaluation_clips)
    job.each("publish", people, publish)


def photo_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the clips to make before SFT: each of the person's photos as a static clip, and the base model's clips.

    The base model's clips are used for preference pairs and for the evaluation. People with the same class word, such
    as "woman", share them.
    """
    recipe, clips = person.recipe, heldout(job, person, "base")
    if recipe.hpo.steps and needs_base(recipe.selection):
        clips += wanted.base_clips(job.recipe, job.base_sha256, job.prompts, person.identity.class_word)
    return clips + wanted.static_clips(recipe, job.base_sha256, person.identity)


def photo_examples(person: WaveMember) -> list[dict[str, Any]]:
    """Return a person's SFT training examples, which are the static clips made from their photos, in a fixed order."""
    return examples([clip for clip in person.made["photo clips"] if clip.kind == STATIC_CLIP])


def examples(clips: Sequence[Made | ScoredClip]) -> list[dict[str, Any]]:
    """Return the id and the tensor locations of each clip, sorted by id, for a training worker."""
    columns = ("clip_id", "latents_uri", "text_uri")
    return [{name: getattr(clip, name) for name in columns} for clip in sorted(clips, key=lambda clip: clip.clip_id)]


def trained_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the clips to generate with the person's SFT adapter. Preference pairs are later chosen from them."""
    if not person.recipe.hpo.steps:  # the SFT-only baseline needs no pairs
        return []
    return wanted.trained_clips(person.recipe, job.base_sha256, job.prompts, person.identity, person.adapters["sft"])


def choose_pairs(job: Job, person: WaveMember) -> None:
    """Select the person's preference pairs by Pareto dominance, and log how many there are of each kind."""
    if not person.recipe.hpo.steps:
        return
    clips = [*person.made["photo clips"], *person.made["trained clips"]]
    clip_ids = [clip.clip_id for clip in clips if clip.kind != EVALUATION_CLIP]
    counts = job.call(short_tasks.choose_pairs, job.run.location, person.recipe, person.id, clip_ids)
    job.accounts.display.say(f"pairs of {person.id}: " + ", ".join(f"{count} {kind}" for kind, count in counts.items()))


def candidate_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the clips to generate after HPO training.

    These are the validation clips of each saved HPO checkpoint, and the evaluation clips of the base model and of the
    SFT adapter. This function also stores the checkpoints in `person.candidates`.
    """
    person.candidates = hpo_candidates(job, person)
    validation = [clip for _, clips in person.candidates.values() for clip in clips]
    base = heldout(job, person, "base", person.identity)
    return validation + base + stage_evaluation_clips(job, person, "sft", person.recipe.sft.steps)


def choose_adapter(job: Job, person: WaveMember) -> None:
    """Choose the best HPO checkpoint to publish, and flag the person if its clips do not resemble them.

    The choice uses the reward models, not the evaluation metrics, so that the evaluation stays independent.
    """
    person.step = person.recipe.hpo.steps
    if not person.candidates:
        return
    trained = [clip.clip_id for clip in person.made["trained clips"] if clip.kind == TRAINED_CLIP]
    clip_ids = {step: [clip.clip_id for clip in clips] for step, (_, clips) in person.candidates.items()}
    best = job.call(short_tasks.choose_adapter, job.run.location, person.id, trained, clip_ids)
    if problem := candidates.not_learnt(best, person.recipe.identities.outlier_similarity):
        job.accounts.reject("adapter", person.id, problem)
    if best:
        person.step, person.adapters["hpo"] = best.step, person.candidates[best.step][0]


def evaluation_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the evaluation clips of the chosen HPO adapter.

    They use the same prompts and seeds as the evaluation clips of the base model and of the SFT adapter.
    """
    return stage_evaluation_clips(job, person, "hpo", person.step) if "hpo" in person.adapters else []


def publish(job: Job, person: WaveMember) -> None:
    """Publish the person's adapter with a manifest that records its provenance and metrics."""
    clips = [*person.made["validation clips"], *person.made["evaluation"]]
    measured = [clip.clip_id for clip in clips if clip.kind == EVALUATION_CLIP]
    sft = person.adapters["sft"]
    version = job.call(
        short_tasks.publish, job.run.location, person.recipe, job.base_sha256, person.id, sft,
        person.adapters.get("hpo", sft), measured,
    )  # fmt: skip
    job.accounts.done(person.id, version)


# ---- helpers
# -----------------------------------------------------------------------------------------------------------


def hpo_candidates(job: Job, person: WaveMember) -> dict[int, tuple[AdapterFile, list[Clip]]]:
    """Map the step of each HPO checkpoint that may be published to its adapter file and its validation clips."""
    recipe, steps = person.recipe, person.recipe.hpo.steps
    if not (steps and recipe.hpo.validate_every and recipe.hpo.validation_clips):
        return {}
    common = (recipe, job.base_sha256, job.prompts, person.identity)
    kept = job.call(short_tasks.kept_adapters, job.run.location, person.id, "hpo", recipe.hpo.validate_every)
    kept[steps] = person.adapters["hpo"]
    return {step: (file, wanted.candidate_clips(*common, file, recipe.sft.steps + step)) for step, file in kept.items()}


def stage_evaluation_clips(job: Job, person: WaveMember, stage: str, step: int) -> list[Clip]:
    """List the evaluation clips for the adapter that the stage "sft" or "hpo" produced at `step`.

    If `evaluation.every` is set, the list also has clips for the stage's other checkpoints, for learning curves.
    """
    before, every = 0 if stage == "sft" else person.recipe.sft.steps, job.recipe.evaluation.every
    clips = heldout(job, person, stage, person.identity, person.adapters[stage], before + step)
    if every:
        for saved_step, adapter in job.call(
            short_tasks.kept_adapters, job.run.location, person.id, stage, every
        ).items():
            if saved_step != step:  # the stage's own adapter is already listed
                clips += heldout(job, person, stage, person.identity, adapter, before + saved_step, CURVE_CLIP)
    return clips


def heldout(
    job: Job, person: WaveMember, method: str, identity: Identity | None = None, adapter: AdapterFile | None = None,
    step: int = 0, kind: str = EVALUATION_CLIP,
) -> list[Clip]:  # fmt: skip
    """List the clips to generate from the held-out prompts for `method`, which is "base", "sft" or "hpo".

    If `identity` is None, the clips belong to no person and no metrics are computed for them. The list is empty if the
    evaluation is disabled.
    """
    settings = job.recipe.evaluation
    if not (settings.clips and settings.identity and job.heldout):
        return []
    word = person.identity.class_word
    return wanted.evaluation_clips(
        job.recipe, job.base_sha256, job.heldout, word, method, identity, adapter, step, kind
    )
