"""Stores verifiers' attestations of enrolled people. The selfie files themselves are in the run directory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field

import sqlalchemy as sa

from serve.database import Database
from serve.records import enrolment_rows
from serve.records.enrolment_rows import Enrolment
from serve.tables import attestations, enrolment_photos, tenants


@dataclass(frozen=True)
class Attestation:
    """A verifier's statement that the person in a selfie is an adult.

    Attributes:
        verifier: The name of the verifier's key.
        reference: The verifier's reference to its evidence.
        uri: The selfie's path relative to the run.
        fingerprint: The selfie's `serve.enrolment.fingerprints.Fingerprint`, which holds its face embedding.
        min_similarity: The cosine similarity to that face which each photo must reach.
        created_at: The time of the attestation, in Unix seconds.
    """

    verifier: str
    reference: str
    uri: str
    fingerprint: str
    min_similarity: float
    created_at: float


@dataclass
class Evidence:
    """Everything that decides whether one person is verified.

    Attributes:
        required: Whether the person's tenant requires verification; None if the tenant was removed.
        photo_fingerprints: The fingerprint of each photo, by the photo's `uri`. It is empty without an attestation.
    """

    required: bool | None
    attestation: Attestation | None = None
    photo_fingerprints: dict[str, str] = field(default_factory=dict)


class AttestationStore:
    """Stores the latest attestation of each enrolled person."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def put(
        self, identity_id: str, attestation: Attestation, on_change: Callable[[sa.Connection, Enrolment], None]
    ) -> str | None:
        """Store an attestation. Return the path of the selfie that it replaces, which the caller must remove.

        Args:
            on_change: Runs inside the transaction, while the enrolment is locked. If it raises, nothing is changed.

        Raises:
            UnknownIdentity: The person has been deleted.
        """
        with self._database.session() as connection:
            on_change(connection, enrolment_rows.lock(connection, identity_id))
            removal = sa.delete(attestations).where(attestations.c.identity_id == identity_id)
            replaced: str | None = connection.execute(removal.returning(attestations.c.uri)).scalar()
            connection.execute(sa.insert(attestations).values(identity_id=identity_id, **asdict(attestation)))
        return replaced

    def evidence(self, enrolments: Sequence[Enrolment]) -> dict[str, Evidence]:
        """Return the evidence of each enrolment, by identity id."""
        owners = sa.select(tenants.c.name, tenants.c.requires_verification)
        owners = owners.where(tenants.c.name.in_({enrolment.tenant for enrolment in enrolments}))
        photos = sa.select(enrolment_photos.c.identity_id, enrolment_photos.c.uri, enrolment_photos.c.fingerprint)
        with self._database.reading() as connection:
            required = {row.name: row.requires_verification for row in connection.execute(owners)}
            found = {enrolment.identity_id: Evidence(required.get(enrolment.tenant)) for enrolment in enrolments}
            attested = connection.execute(sa.select(attestations).where(attestations.c.identity_id.in_(found))).all()
            for identity_id, *values in attested:
                found[identity_id].attestation = Attestation(*values)
            if attested:
                photos = photos.where(enrolment_photos.c.identity_id.in_([row.identity_id for row in attested]))
                for identity_id, uri, fingerprint in connection.execute(photos):
                    found[identity_id].photo_fingerprints[uri] = fingerprint
        return found
