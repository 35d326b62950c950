"""The MagicID method, which turns each person's photos into a published video adapter.

It processes one group of people (a wave) at a time. Each stage checks which of its outputs are missing from the run
directory, computes them, and writes them there. Resuming therefore needs no extra logic. Ray Data generates and scores
the clips. Ray Train runs SFT and HPO, which is a variant of Diffusion-DPO. If a person fails, the reason is recorded
and the others continue. `magicid.clips.wanted` lists the clips, and `magicid.method.rounds` decides each round.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from magicid.clips import wanted
from magicid.errors import SelectionError
from magicid.method import retention, rounds
from magicid.method._warnings import describe_loss_to_sft
from magicid.method.pair_kinds import describe_pairs
from magicid.method.ranking import REWARD_WARNING
from magicid.people.manifests import ManifestRow
from magicid.recipe.needed import needs_base_clips
from magicid.runs.directory import dropped_uri, faces_uri, hpo_folder
from magicid.schema import Clip, Rejected
from ray_jobs.job import Job
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.steps import measuring, publishing, short_tasks
from ray_jobs.steps.learned_face import stop_if_not_learned


def customize(job: Job, rows: Sequence[ManifestRow], on_published: Callable[[WaveMember], None]) -> None:
    """Run all stages for one group of people, from checking photos to publishing. People who fail drop out."""
    people = job.check(rows)
    people = job.generate_and_score("photo clips", people, photo_clips, next_training="sft")
    people = job.train("sft", people, partial(photo_examples, job), clips_ahead=base_clips)
    people = job.for_each_person("sft", people, stop_if_not_learned)
    people = job.for_each_person("trained clips", people, publishing.publish_preview)

    while people:  # one HPO round
        people = job.generate_and_score("trained clips", people, clips_for_pairs, next_training="hpo")
        people = job.for_each_person("pairs", people, choose_pairs)
        people = job.train("hpo", people)
        people = job.generate_and_score("validation clips", people, candidate_clips)
        people = job.for_each_person("validation clips", people, choose_adapter)
        finished = [person for person in people if not person.in_hpo]
        finished = job.generate_and_score("publish", finished, publishing.comparison_clips)
        for person in job.for_each_person("publish", finished, publishing.publish):
            on_published(person)
        people = [person for person in people if person.in_hpo]


def evaluate(job: Job, people: list[WaveMember], max_processes: int | None) -> None:
    """Measure the published adapters of people from any waves. Raises PausedError if it had to make way."""
    people = job.generate_and_score("evaluation", people, measuring.shared_clips, max_processes)
    people = job.for_each_person("evaluation", people, measuring.choose_clip_count)
    measured: list[WaveMember] = []
    while people:  # Each pass loads the model, so everyone who needs further clips shares one.
        counts = {person.id: person.held_out_clips for person in people}
        people = job.generate_and_score("evaluation", people, measuring.measured_clips, max_processes)
        people = job.for_each_person("evaluation", people, measuring.choose_clip_count)
        measured += [person for person in people if person.held_out_clips <= counts[person.id]]
        people = [person for person in people if person.held_out_clips > counts[person.id]]
    # This comes last, because the driver pauses an evaluation once one of its people is done.
    job.for_each_person("evaluation", measured, measuring.add_metrics)


def photo_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the clips that SFT trains on: each of the person's photos as a static clip."""
    return wanted.static_clips(person.recipe, job.base_sha256, person.identity)


def photo_examples(job: Job, person: WaveMember) -> list[dict[str, Any]]:
    """Return the id and the locations of the tensors and the mask of each photo clip, for a training worker."""
    columns = ("clip_id", "latents_uri", "text_uri")
    masks = wanted.photo_masks(person.recipe, job.base_sha256, person.identity)
    return [
        {name: getattr(clip, name) for name in columns} | {"mask_uri": masks.get(clip.clip_id)}
        for clip in person.made["photo clips"]
    ]


def base_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the base model's clips among `clips_for_pairs`, which need not wait for SFT."""
    if not (person.in_hpo and needs_base_clips(person.recipe)):
        return []
    return wanted.base_clips(job.recipe, job.base_sha256, job.prompts, person.identity.class_word)


def clips_for_pairs(job: Job, person: WaveMember) -> list[Clip]:
    """List the clips from which a round's preference pairs are chosen: the current adapter's and the base model's.

    People with the same class word, such as "woman", share the base model's clips.
    """
    if not person.in_hpo:
        return []
    return wanted.round_clips(person.recipe, job.base_sha256, job.prompts, person.identity, person.adapter, job.recipe)


def choose_pairs(job: Job, person: WaveMember) -> None:
    """Select the round's preference pairs, and log their kinds, any ineffective reward and the lost motion."""
    if not person.in_hpo:
        return
    clip_ids = [clip.clip_id for clip in [*person.made["photo clips"], *person.made["trained clips"]]]
    try:
        counts = job.call(short_tasks.choose_pairs, person.recipe, person.id, clip_ids, person.hpo_round)
    except SelectionError:
        if person.is_first_round:
            raise
        person.in_hpo = False  # the previous round's adapter is published
        return
    listed = describe_pairs(counts)
    job.accounts.display.say(f"pairs of {person.id}{person.round_label}: {listed}")
    if person.recipe.rewards.extra:
        for row in job.run.read(dropped_uri(person.id, person.hpo_round), Rejected):
            if row.kind == REWARD_WARNING:
                job.accounts.display.say(f"{person.id}{person.round_label}: {row.problem} — {row.action}", "yellow")
    if person.recipe.hpo.motion_guidance:
        outcome = "not corrected, because no clip shows a face in its first frames"
        if job.run.has(faces_uri(person.id, person.hpo_round)):
            outcome = retention.describe(job.run.retention(person.id, person.hpo_round), person.recipe.hpo)
        job.accounts.display.say(f"motion of {person.id}{person.round_label}: {outcome}")


def candidate_clips(job: Job, person: WaveMember) -> list[Clip]:
    """List the validation clips of the round's HPO checkpoints, and store the checkpoints in `person.candidates`."""
    hpo = person.recipe.hpo
    person.candidates = {}
    if not (person.in_hpo and hpo.validates):
        return []
    kept = job.call(short_tasks.kept_adapters, person.id, hpo_folder(person.hpo_round), hpo.validate_every)
    recipe = person.validation_recipe(decides_promotion=bool(person.revision.continues))
    common = (recipe, job.base_sha256, job.prompts, person.identity)
    for step, file in {**kept, hpo.steps: person.trained["hpo"]}.items():
        person.candidates[step] = file, wanted.candidate_clips(*common, file, person.steps + step)
    return [clip for _, clips in person.candidates.values() for clip in clips]


def choose_adapter(job: Job, person: WaveMember) -> None:
    """Make the round's best checkpoint the person's adapter, and decide whether the person gets another round.

    The choice uses the reward models, not the evaluation metrics, so that the evaluation stays independent. A round
    that made the adapter worse is discarded. If that is the first round, the person keeps their SFT adapter, unless
    the recipe has too few validation clips for that decision.
    """
    if not person.in_hpo:
        return
    person.in_hpo = False
    round_clips = [clip.clip_id for clip in person.made["trained clips"]]
    clip_ids = {step: [clip.clip_id for clip in clips] for step, (_, clips) in person.candidates.items()}
    follows_sft = person.hpo_round == 1
    choice = job.call(
        short_tasks.choose_adapter,
        person.id,
        round_clips,
        clip_ids,
        person.hpo_round,
        starts_from_sft=follows_sft and rounds.may_fall_back(person.recipe),
        against_base=bool(person.recipe.hpo.motion_guidance),
        recipe=person.recipe,
    )
    continues_served = bool(person.revision.continues)
    if accepted := rounds.accept(choice, person.recipe.hpo, person.rounds_started, continues_served=continues_served):
        checkpoint = person.candidates[accepted.step][0] if choice else person.trained["hpo"]
        person.accept(checkpoint, accepted.step, accepted.scores)
        person.is_worse = accepted.is_held_back
        if follows_sft and choice:
            person.loss_to_sft = describe_loss_to_sft(choice)
        if accepted.needs_another_round:
            person.hpo_round += 1
            person.in_hpo = True
    elif choice and choice.sft_fallback:
        person.scores = choice.best
        person.sft_fallback = choice.sft_fallback
