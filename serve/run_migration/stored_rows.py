"""Builds the manifest row from which a successor trains a person, out of what the old run and the database hold.

Functions raise IdentityError for a person who cannot be trained again, and StorageError.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from magicid import adapters, storage
from magicid.adapters.versions import PUSHED_NAME
from magicid.errors import IdentityError
from magicid.people.lists.consent import GRANTED
from magicid.people.lists.mask_files import is_mask, mask_location
from magicid.people.lists.rows import ManifestRow, record
from magicid.people.privacy import permission, taken_down
from magicid.people.privacy._photo_hashes import possible_originals
from magicid.recipe import Recipe
from magicid.runs import _inherited
from magicid.runs.directory import SENT_PHOTOS, Run
from magicid.schema import Identity
from magicid.utils import ids
from serve.enrolment import verification
from serve.enrolment.reconciler import manifest_row
from serve.run_migration.accounts import Stores
from serve.run_migration.evidence import MIGRATED_PHOTOS
from serve.run_migration.pair import Pair


@dataclass(frozen=True)
class StoredRow:
    """A row for the successor.

    Attributes:
        files: The path in the old run of each file that the row needs, by its path in the successor.
        taken_down: The hashes of the photos that were taken down, and of their originals.
    """

    columns: dict[str, Any]
    files: Mapping[str, str] = field(default_factory=dict)
    taken_down: Collection[str] = ()


def of_enrolled(person: Identity, recipe: Recipe, stores: Stores | None) -> StoredRow:
    """Return the row of an enrolled person, with the uploads of their last training if enough of these remain."""
    enrolment = stores.enrolments.find(person.identity_id, "", admin=True) if stores else None
    if stores is None or enrolment is None:
        raise IdentityError("the database does not know this person", "restore the database, or delete the person")
    uploads = stores.photos.of(person.identity_id)
    trained = [photo for photo in uploads if photo.sha256 in person.originals]
    photos = trained if len(trained) >= recipe.identities.min_photos else uploads
    _check_photos(len(photos), recipe, "their app must upload photos again")
    if photos != trained and verification.read(stores.enrolments, enrolment, photos).wait_reason:
        raise IdentityError("their new photos are not verified", "verify the person")
    overrides = {**person.overrides, **stores.settings.enrolment_overrides}
    # The run's consent record decides, and the database's copy of it may be a minute old.
    return StoredRow(manifest_row(enrolment, photos, overrides) | {"consent_status": GRANTED})


def of_listed(pair: Pair, person: Identity, recipe: Recipe, stores: Stores | None) -> StoredRow:
    """Return the row of a manifest's person, without the photos that were taken down."""
    run = pair.old
    holder = taken_down.person_key(person.owner, person.identity_id)
    unrecorded = stores.take_downs.find(in_run=False, lifted=False, holder=holder) if stores else []
    allowed = taken_down.allowed_copies(run.location, person, [each.item for each in unrecorded])
    hashes = taken_down.copy_hashes(run.location, person)
    if lost := set(allowed) - hashes.keys():
        raise IdentityError(f"the old run has lost {len(lost)} of the photos", "restore them, or submit their manifest")
    originals = _stored_originals(pair, person)
    captions = dict(zip(person.photos, person.captions))
    masks = dict(zip(person.photos, person.masks))

    files = {}
    photos = {}  # The caption of each photo in the successor.
    for uri in allowed:
        name = originals[uri].rpartition("/")[2] if uri in originals else f"{hashes[uri][:12]}-photo.png"
        target = f"{MIGRATED_PHOTOS}/{person.identity_id}/{name}"
        photos[target] = captions.get(uri, "")
        files[target] = originals.get(uri, uri)
        mask = mask_location(originals[uri]) if uri in originals else masks.get(uri)
        if mask and run.has(mask):
            files[mask_location(target)] = mask
    _check_photos(len(photos), recipe, "submit their manifest to the new run")

    row = ManifestRow(
        person.identity_id,
        list(photos),
        person.owner,
        person.class_word,
        person.consent,
        person.priority,
        person.overrides,
        captions=list(photos.values()) if any(photos.values()) else [],
        consent_status=GRANTED,
    )
    permission.check_consent(row, recipe.identities)  # The job would record such a row as a withdrawal.
    sources = possible_originals(person)
    denied = [sha256 for uri in hashes.keys() - set(allowed) for sha256 in (hashes[uri], *sources[uri])]
    return StoredRow(record(row), files, denied)


def _stored_originals(pair: Pair, person: Identity) -> dict[str, str]:
    """Return the path of each checked copy's full-size original, where either run holds it under its hash."""
    places = [(pair.new, MIGRATED_PHOTOS), (pair.old, SENT_PHOTOS), (pair.old, MIGRATED_PHOTOS)]
    folders = [(run, f"{top}/{person.identity_id}") for run, top in places]
    by_prefix = {
        name.partition("-")[0]: f"{folder}/{name}"
        for run, folder in folders
        for name in storage.list_names(run.path(folder))
        if not is_mask(name)
    }
    return {
        uri: by_prefix[candidates[0][:12]]
        for uri, candidates in possible_originals(person).items()
        if len(candidates) == 1 and candidates[0][:12] in by_prefix
    }


def _check_photos(count: int, recipe: Recipe, action: str) -> None:
    if count < recipe.identities.min_photos:
        raise IdentityError(f"{count} photos are left, and the recipe needs {recipe.identities.min_photos}", action)


def history_of(run: Run, identity_id: str, person: Identity | None) -> _inherited.History:
    """Return what a successor must remember of a person, even if it cannot train them."""
    inherited = _inherited.read(run.location, identity_id)
    sources = inherited.photo_sources
    if person and not ids.is_enrolled(identity_id):  # An enrolled person's take-downs name the uploads themselves.
        originals = possible_originals(person)
        for uri, sha256 in taken_down.copy_hashes(run.location, person).items():
            earlier = [source for original in originals[uri] for source in sources.get(original, [])]
            sources.setdefault(sha256, sorted({*originals[uri], *earlier}))
    was_pushed = storage.list_files(run.path("adapters", identity_id), PUSHED_NAME)  # `pushed_to` lists everyone.
    pushed_to = adapters.pushed_to(run.location, identity_id) if was_pushed else []
    return _inherited.History(sources, inherited.pushed_to + pushed_to)
