"""Stops a person after SFT if their stills show that the adapter has not learned the face (`sft.min_likeness`).

Stills are single images that the adapter generates during supervised fine-tuning (SFT), the first training stage. HPO
is the preference training that follows it.

The clips, HPO and the evaluation cost several times as much as SFT, and they refine a likeness but do not create one.
"""

from __future__ import annotations

from magicid.adapters import revisions
from magicid.errors import StorageError
from magicid.method._learned_face import check_stills
from magicid.runs import stills
from ray_jobs.job import Job
from ray_jobs.scheduling.wave_member import WaveMember


def stop_if_not_learned(job: Job, person: WaveMember) -> None:
    """Log the face similarity of a person's stills, and check that of the last ones.

    The check is skipped if the last stills are missing or unreadable. It is also skipped if this training has already
    published its version, continues a published version, or reuses the SFT adapter of a person who has one. If no
    still shows a face, not even at step 0, the stills say nothing about the adapter, and the check only warns.

    Raises:
        FaceNotLearned: the last stills show no face, or their face similarity is too low for `sft.min_likeness`.
    """
    if person.revision.continues or person.revision.published:
        return
    if person.revision.keeps_sft and revisions.has_finished_version(job.run, person.id):
        return
    try:
        sets = stills.read(job.run, person.id)
    except StorageError as error:
        job.log(f"the stills of {person.id} are not checked: {error.problem}", "yellow")
        return
    if not sets:
        return
    job.log(f"face similarity in the stills of {person.id}: {stills.describe(sets)}")
    # The manifest row may have changed this key since the photo check stored the person's overrides.
    minimum = job.recipe.for_identity(person.row.overrides).sft.min_likeness
    if warning := check_stills(person.id, sets, person.recipe, minimum):
        job.log(warning, "yellow")
