"""Decides whether an enrolled person is verified: a verifier has attested them, and every photo matches its selfie.

A verifier is the operator's identity provider. Its attestation states that the person in a selfie is an adult.

The result is computed from the stored face embeddings whenever it is needed, so it always covers the current photos and
needs no model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from serve.enrolment import progress
from serve.enrolment.fingerprints import Fingerprint
from serve.records.attestations import Attestation, Evidence
from serve.records.enrolment_photos import Photo
from serve.records.enrolment_rows import Enrolment
from serve.records.enrolments import EnrolmentStore

Status = Literal["unverified", "photos_differ", "verified"]
_WAIT_REASONS: dict[Status, str] = {"unverified": progress.VERIFICATION, "photos_differ": progress.PHOTOS_DIFFER}


@dataclass(frozen=True)
class Verification:
    """The state of one person's verification.

    Attributes:
        required: Whether the person must be verified before a training starts.
        unmatched_photos: The names of the photos that do not show the person in the selfie.
    """

    required: bool
    attestation: Attestation | None
    unmatched_photos: list[str]

    @property
    def status(self) -> Status:
        """`unverified` without an attestation, `photos_differ` if a photo does not match, and otherwise `verified`."""
        if self.attestation is None:
            return "unverified"
        return "photos_differ" if self.unmatched_photos else "verified"

    @property
    def wait_reason(self) -> str | None:
        """The key of `progress.WAIT_REASONS` for which a training may not start, or None if it may."""
        return _WAIT_REASONS.get(self.status) if self.required else None


def read(store: EnrolmentStore, enrolment: Enrolment, photos: Sequence[Photo]) -> Verification:
    """Return the verification of a person with exactly these photos."""
    return judge(enrolment, photos, store.attestations.evidence([enrolment])[enrolment.identity_id])


def judge(enrolment: Enrolment, photos: Sequence[Photo], evidence: Evidence) -> Verification:
    """Compare each photo with the selfie. A photo that cannot be compared counts as a photo of someone else."""
    # Removing a tenant must not release the trainings that were waiting.
    required = enrolment.waiting_for in _WAIT_REASONS.values() if evidence.required is None else evidence.required
    attestation = evidence.attestation
    if attestation is None:
        return Verification(required, None, [])
    selfie = Fingerprint.decode(attestation.fingerprint)
    faces = {uri: Fingerprint.decode(text) for uri, text in evidence.photo_fingerprints.items()}
    matching = {
        uri
        for uri, face in faces.items()
        if face.recogniser == selfie.recogniser and face.embedding @ selfie.embedding >= attestation.min_similarity
    }
    return Verification(required, attestation, [photo.name for photo in photos if photo.uri not in matching])
