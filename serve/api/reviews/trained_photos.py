"""Chooses the photos that a review shows beside a version's test clips, and says how they differ from its training's.

The run keeps the job's copies of the photos of each person's last training. Functions raise StorageError.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from urllib.parse import quote

from magicid import adapters
from magicid.adapters import revisions
from magicid.people.privacy._photo_hashes import possible_originals
from magicid.runs.directory import Run, identity_uri
from serve.api.call import Call
from serve.api.people import enrolment_lookup
from serve.api.photos.view_routes import training_photo_paths
from serve.records.enrolment_photos import digest
from serve.records.enrolment_rows import Enrolment
from serve.schema import Target

_UPLOADS_CHANGED = "The person's photos have changed since the training. Photos that were added later are not shown."
_TRAINED_AGAIN = "The run keeps only the photos of a later training, which may differ from those of this version."


@dataclass(frozen=True)
class ReviewPhotos:
    """The photos' URL paths, the faces in each photo by its path, and a notice if the photos have changed."""

    urls: list[str]
    face_boxes: dict[str, list[list[float]]] = field(default_factory=dict)
    notice: str | None = None


def list_review_photos(call: Call, target: Target, enrolment: Enrolment | None) -> ReviewPhotos:
    """Return the photos of a version's person that were trained on and may still be shown."""
    run = Run(call.context.settings.adapters)
    identity_id = str(target.identity_id)
    uploads = call.context.parts.photos.of(identity_id) if enrolment else []
    have_uploads_changed = enrolment is not None and enrolment.trained_photos not in (None, digest(uploads))
    person = run.identity(identity_id) if run.has(identity_uri(identity_id)) else None
    if person is None or person.owner != target.owner:  # The run has no copies, so only unchanged uploads can stand in.
        if have_uploads_changed:
            return ReviewPhotos([], notice=_UPLOADS_CHANGED)
        described = enrolment_lookup.describe_photos(call, enrolment) if enrolment else []
        return ReviewPhotos([photo.thumbnail_url for photo in described if photo.thumbnail_url])

    folder = f"/v1/models/{quote(target.model, safe='')}/training-photos"
    uris = {f"{folder}/{name}": uri for name, uri in visible_copies(call, target, enrolment).items()}
    notices = [_TRAINED_AGAIN] if _may_have_other_photos(run, target) else []
    if hidden := len(person.photos) - len(uris):
        share = f"{hidden} of the {len(person.photos)} training photos {'is' if hidden == 1 else 'are'}"
        notices.append(f"{share} hidden, because photos have been deleted or replaced since the training.")
    elif have_uploads_changed and not notices:
        notices.append(_UPLOADS_CHANGED)
    face_boxes = {url: person.face_boxes[uri] for url, uri in uris.items() if uri in person.face_boxes}
    return ReviewPhotos(list(uris), face_boxes, " ".join(notices) or None)


def visible_copies(call: Call, target: Target, enrolment: Enrolment | None) -> dict[str, str]:
    """Return the run-relative paths of the job's copies by file name, without those of deleted or replaced photos."""
    paths = training_photo_paths(call, target)
    if not (enrolment and paths):
        return paths
    uploads = call.context.parts.photos.of(enrolment.identity_id)  # They are ordered by age.
    if any(digest(uploads[:count]) == enrolment.trained_photos for count in range(len(uploads), 0, -1)):
        return paths
    # Replacing an upload leaves no take-down. If the job skipped an upload, a copy has several possible originals.
    originals = possible_originals(Run(call.context.settings.adapters).identity(enrolment.identity_id))
    uploaded = {photo.sha256 for photo in uploads}
    return {name: uri for name, uri in paths.items() if originals[uri] and uploaded.issuperset(originals[uri])}


def _may_have_other_photos(run: Run, target: Target) -> bool:
    """Return whether a training that is later than the version's may have replaced the job's copies."""
    latest = revisions.read(run, str(target.identity_id))
    if latest.number == 1:
        return False
    first_with_same_photos = latest.number - bool(latest.continues or latest.keeps_sft)
    return int(adapters.read_manifest(str(target.location)).get("training_revision", 1)) < first_with_same_photos
