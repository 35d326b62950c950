"""Detects whether a manifest row has changed since work on its identity started.

The manifest is the table of people to train, with one row of photos and settings each. A row is compared with the
hashes in the person's progress record (in the `Ledger`), and with the `Identity` that their photo check stored.
`Identity.originals` holds the SHA-256 of each of the row's files, or "" for a file that was not read. An "earlier
version" is an earlier release of magicid, whose runs can still be resumed.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from itertools import zip_longest

from magicid import storage
from magicid.errors import IdentityError, PhotoError, StorageError
from magicid.people import _retrain_requests, originals
from magicid.people.images.photo_choice import SAMPLE_PHOTOS
from magicid.people.images.photos import check_size
from magicid.people.lists import photo_files
from magicid.people.lists.zipped_photos import expand_archives
from magicid.people.manifests import ManifestRow
from magicid.people.video_stills._listed_videos import file_sha256
from magicid.runs import _inherited, lifecycle
from magicid.runs.directory import MASK_SUFFIX, Run
from magicid.runs.ledger import Ledger
from magicid.schema import Identity

_log = logging.getLogger(__name__)


def content_sha256(row: ManifestRow) -> str:
    """Return a hash of the row's fields that affect the trained adapter."""
    decisive = [row.photos, row.owner, row.class_word, originals.training_overrides(row.overrides)]
    return storage.sha256_json([*decisive, row.captions] if any(row.captions) else decisive)


def with_retrain_overrides(row: ManifestRow, run: Run, revision: int) -> ManifestRow:
    """Return a row with the overrides that `magicid retrain` has given up to this training. Raises StorageError."""
    overrides = _retrain_requests.read_overrides(run, row.id, revision) if revision > 1 else {}
    for key, value in overrides.items():
        if row.overrides.get(key, value) != value:
            _log.warning("%s has %s=%s from `magicid retrain`, which outranks their manifest row", row.id, key, value)
    return replace(row, overrides=row.overrides | overrides)


def another_row(row: ManifestRow, since: str) -> IdentityError:
    """Build the error for a manifest row that has changed too late.

    `since` completes the message "... has changed in the manifest since", as in "its photos were checked".
    """
    action = f"to train a further version, run `magicid retrain RUN {row.id}` or raise its training_revision"
    return IdentityError(f"{row.id} has changed in the manifest since {since}", action)


def is_as_begun(row: ManifestRow, run: Run, ledger: Ledger) -> bool:
    """Return whether a manifest row has the same settings, photos and masks as when work on its identity started.

    Photos that were only moved count as unchanged. Their new location is recorded in the ledger, so that a resumed run
    need not read and compare them again.
    """
    record = ledger.records[row.id]
    row_sha256 = content_sha256(row)
    same = record.row_sha256 in ("", row_sha256)
    if record.row_sha256 and not record.photos:  # started by an older magicid version
        return same
    photos = originals.stamp(row.photos)
    if same and photos == record.photos:
        return True
    with suppress(StorageError):  # if the files cannot be read, the comparison of their names stands
        person = run.identity(row.id)
        if person.originals:
            unchanged = photos == record.photos
            same = originals.is_same(row, person, unchanged=unchanged)
            same = same and (unchanged or not _has_replaced_photo(row, person, run))
            same = same or _lacks_only_masks(row, person) or _has_originals_of_copies(row, person, run)
        if same:
            ledger.apply(row.id, lifecycle.PhotosChecked(row_sha256, photos))
    return same


def has_better_photos(row: ManifestRow, run: Run) -> bool:
    """Return whether a successor has trained on an earlier run's checked copies, and the row lists other files.

    `is_as_begun` accepts their originals, but a further training should start again from those. Raises StorageError.
    """
    sources = _inherited.read(run.location, row.id).photo_sources
    if not sources or all(f"/migrated/{row.id}/" in photo for photo in row.photos):
        return False
    return any(digest not in sources.get(digest, [digest]) for digest in run.identity(row.id).originals)


def may_ignore_additions(row: ManifestRow, run: Run, ledger: Ledger) -> bool:
    """Return whether a changed row only adds photos or captions that an earlier version may have overlooked.

    The person then continues with their stored photos and captions, and a warning says how to use the additions.
    """
    try:
        person = run.identity(row.id)
        if not person.row_may_be_partial:
            return False
        if person.originals:
            only_adds = _keeps_settings(row, person) and _keeps_photos(row, person, run)
        else:  # The first versions stored no photo hashes.
            only_adds = content_sha256(replace(row, captions=[])) == ledger.records[row.id].row_sha256
    except StorageError:
        return False
    if only_adds:
        _log.warning(
            "%s has photos or captions that were not read when their training started; "
            "to use them, run `magicid retrain RUN %s`",
            row.id,
            row.id,
        )
    return only_adds


@photo_files.reusing_archives()
def _has_originals_of_copies(row: ManifestRow, person: Identity, run: Run) -> bool:
    """Return whether a row is the one from which an earlier run made the copies on which a successor has trained."""
    sources = _inherited.read(run.location, row.id).photo_sources
    if not sources or not originals.has_same_settings(row, person):
        return False
    limits = run.recipe().identities
    captions = {}  # By the hash of each readable photo.
    for photo, caption in zip_longest(row.photos[:SAMPLE_PHOTOS], row.captions[:SAMPLE_PHOTOS], fillvalue=""):
        with suppress(StorageError, PhotoError):
            check_size(photo_files.file_size(photo), photo, limits)
            captions[file_sha256(photo)] = " ".join(caption.split())
    keeps_photos = all(
        any(captions.get(source) in ("", *person.captions) for source in (digest, *sources.get(digest, ())))
        for digest in filter(None, person.originals)
    )
    has_additions = not captions.keys() <= set(sources).union(*sources.values())
    return keeps_photos and (not has_additions or len(person.originals) >= limits.max_photos)


@photo_files.reusing_archives()
def _lacks_only_masks(row: ManifestRow, person: Identity) -> bool:
    """Return whether a row is unchanged, except that an earlier version listed its masks as photos and skipped them."""
    masks = 0 if person.masks else sum(f"{MASK_SUFFIX} " in warning for warning in person.warnings)
    unread = person.originals.count("")  # Each of these files may have been a photo or a mask.
    if not masks or not masks <= len(person.originals) - len(row.photos) <= masks + unread:
        return False
    had_captions = originals.settings_sha256(replace(row, captions=[])) != person.row_sha256
    if bool(row.captions) != had_captions or not _keeps_settings(row, person):
        return False
    digests = {storage.sha256_bytes(photo_files.read_bytes(photo)) for photo in filter(photo_files.exists, row.photos)}
    return len(digests - set(person.originals)) <= unread


def _keeps_settings(row: ManifestRow, person: Identity) -> bool:
    """Return whether a row has the person's stored settings, and all the captions that it gave them."""
    if originals.settings_sha256(replace(row, captions=[])) == person.row_sha256:  # Stored captions are automatic.
        return True
    captions = {"", *(" ".join(caption.split()) for caption in row.captions)}
    return originals.has_same_settings(row, person) and captions.issuperset(person.captions)


@photo_files.reusing_archives()
def _keeps_photos(row: ManifestRow, person: Identity, run: Run) -> bool:
    """Return whether a row still has every file that was read for the person, under any name."""
    missing = set(filter(None, person.originals))
    limits = run.recipe().identities
    for photo in row.photos:
        with suppress(StorageError, PhotoError):
            check_size(photo_files.file_size(photo), photo, limits)
            missing.discard(storage.sha256_bytes(photo_files.read_bytes(photo)))
        if not missing:
            return True
    return False


@photo_files.reusing_archives()
def _has_replaced_photo(row: ManifestRow, person: Identity, run: Run) -> bool:
    """Return whether a photo can be read now that was missing or too large when the person's photos were checked.

    Such a photo has no stored hash. Neither has a photo outside a large collection's sample, or one that an earlier
    version skipped because enough others were usable.
    """
    if all(person.originals) or len(person.originals) > SAMPLE_PHOTOS:
        return False
    photos = expand_archives(row).photos  # an archive may have been unavailable when the manifest was read
    if len(photos) != len(person.originals):  # an archive is gone, so the hashes cannot be matched with the photos
        return False
    limits = run.recipe().for_identity(person.overrides).identities
    last_read = max((index for index, digest in enumerate(person.originals) if digest), default=0)
    may_be_full = sum(map(bool, person.originals)) >= limits.max_photos
    for photo, digest in zip(photos[:last_read] if may_be_full else photos, person.originals):
        with suppress(StorageError, PhotoError):
            if not digest:
                check_size(photo_files.file_size(photo), photo, limits)
                photo_files.read_bytes(photo)
                return True
    return False
