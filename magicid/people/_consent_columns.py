"""Reads a manifest for a run without mistaking a missing consent column for a withdrawal.

An emptied cell withdraws consent, and no later manifest can reverse that. An export that omits a whole column must
therefore not be read as if all of its cells were empty.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from magicid import storage
from magicid.errors import ManifestError
from magicid.people import manifests
from magicid.people.lists.consent import GRANTED
from magicid.people.lists.rows import ManifestRow
from magicid.people.privacy import permission
from magicid.people.privacy.consent import known_people
from magicid.recipe import Identities
from magicid.schema import Rejected
from magicid.utils import ids

_ACTION = (
    "add that column with each person's consent reference, record the grants with `magicid identities grant`, "
    "or set identities.require_consent = false"
)


class MissingConsentColumn(ManifestError):
    """Consent is required, but the manifest has no column for it."""


def read_rows(
    people: str, refusals: permission.Refusals, known: Iterable[str], limits: Identities
) -> tuple[list[ManifestRow], list[Rejected]]:
    """Return a manifest's valid rows, as `Refusals.resolve_rows` matches them to the run, and its rejected rows.

    People whose consent was granted by command need no consent cells. If only the column `consent_status` is left, its
    withdrawals count, and the rows that now lack their earlier reference are rejected.

    Args:
        people: The manifest's location.
        known: The ids in the run.

    Raises:
        MissingConsentColumn: The manifest has neither consent column, and would withdraw a grant or admit no one.
        ManifestError, StorageError: The manifest or the run cannot be read.
    """
    rows, rejected, columns = manifests.read_with_columns(people)
    rows = refusals.resolve_rows(rows, known)
    if not limits.require_consent or "consent" in columns:
        return rows, rejected
    has_status = "consent_status" in columns
    without_reference = [
        row for row in rows if row.declared_status(required=True) != GRANTED and not row.denies_consent
    ]
    # An emptied status cell stays a withdrawal.
    endangered = _with_grant(refusals, [row for row in without_reference if row.consent_status or not has_status])
    problem = f"{storage.public_name(people)} has no column 'consent', although the recipe requires consent"
    if not has_status and (endangered or (rows and len(without_reference) == len(rows))):
        raise MissingConsentColumn(problem, _ACTION)
    skipped = [Rejected("identity", name, problem, _ACTION) for name in sorted(endangered)]
    return [row for row in rows if row.id not in endangered], rejected + skipped


def _with_grant(refusals: permission.Refusals, rows: Sequence[ManifestRow]) -> set[str]:
    """Return the ids of the people whom the run has accepted, and who have not withdrawn since. A block may end."""
    accepted = known_people(refusals.run) if rows else set()
    events = {row.id: refusals.latest_event(row.id) for row in rows if ids.key(row.id) in accepted}
    return {name for name, event in events.items() if not (event and event.denies)}
