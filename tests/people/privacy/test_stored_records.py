"""Consent files that are damaged, vanish or come from earlier releases, and the limits of what an event may hold."""

import json
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest

from magicid import storage
from magicid.errors import IdentityError, StorageError
from magicid.people.lists._row_values import LONGEST_TEXT
from magicid.people.lists.rows import ManifestRow
from magicid.people.privacy import _linked_denials, blocks, consent, consent_log, permission, taken_down
from magicid.people.privacy._event_files import event_file
from magicid.people.privacy._photo_hashes import hashes_in_all_runs, possible_originals
from magicid.recipe import Identities
from magicid.runs import _inherited, tombstones
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from tests.serve.failing_storage import outage

ADA = tombstones.id_hash("ada")


@pytest.fixture
def run(tmp_path):
    return str(tmp_path / "run")


def note(run, **cells):
    permission.note(run, [ManifestRow("ada", [], **cells)], Identities())


def summary(events):
    return [(event.sequence, event.status, event.reference) for event in events]


def test_a_reference_may_have_exactly_the_longest_length(run):
    assert consent.withdraw(run, "ada", "x" * LONGEST_TEXT).sequence == 1
    for length in (LONGEST_TEXT + 1, 3 * LONGEST_TEXT):
        with pytest.raises(IdentityError, match="more than"):
            consent.withdraw(run, "ada", "x" * length)


def test_events_are_numbered_without_gaps_and_blocks_separately(run):
    for number in (1, 2):
        consent.withdraw(run, "ada", f"letter-{number}")
        consent.grant(run, "ada", f"form-{number}")
        assert [blocks.block(run, "ada", f"ticket-{number}") for _ in range(2)] == [True, False]
        assert [blocks.unblock(run, "ada") for _ in range(2)] == [True, False]
    assert [event.sequence for event in consent.history(run)] == [1, 2, 3, 4]
    assert summary(blocks.history(run)) == [
        (1, "blocked", "ticket-1"),
        (2, "unblocked", ""),
        (3, "blocked", "ticket-2"),
        (4, "unblocked", ""),
    ]
    assert list(blocks.events_after(run, {ADA: 2})) == [(ADA, 3), (ADA, 4)]
    assert [permission.read(run).block_sequence(name) for name in ("ada", "bo")] == [4, 0]


@pytest.mark.parametrize("content", [b"{", b"[1]", b"7", b"{}"])
def test_a_damaged_event_or_block_still_denies(run, content):
    consent.grant(run, "ada", "form-1")
    blocks.block(run, "bo", "ticket")
    storage.write_bytes(event_file(run, ADA, 1), content)
    storage.write_bytes(event_file(run, tombstones.id_hash("bo"), 1, consent_log.BLOCKS), content)
    assert "damaged" in permission.read(run).denial_reason("ada")
    assert summary(blocks.history(run, "bo")) == [(1, "blocked", "")]


@pytest.mark.parametrize("content", [b"{", b"[1]", b"{}"])
def test_a_damaged_table_of_several_people_is_an_error(run, content):
    storage.write_bytes(f"{run}/consent/1-a.jsonl", content)
    with pytest.raises(StorageError, match=r"1-a\.jsonl is damaged"):
        permission.read(run)


@pytest.mark.parametrize(("remaining", "sequence"), [((1, 3, 4), 4), ((1, 3), 3), ((1,), None)])
def test_an_event_that_vanishes_after_the_listing_is_replaced_only_by_a_later_one(
    run, monkeypatch, remaining, sequence
):
    for number in remaining:
        consent_log.append(run, ADA, consent.ConsentEvent("ada", number, "withdrawn", "command"))
    monkeypatch.setattr(consent_log, "latest_sequences", lambda *_: {ADA: 2})
    event = permission.read(run).latest_event("ada")
    assert (event and event.sequence) == sequence


@pytest.mark.parametrize(
    ("cells", "statuses"),
    [
        (["pending"], ["unconfirmed"]),
        (["no"], ["withdrawn"]),
        (["pending", "ask her"], ["unconfirmed", "unconfirmed"]),
        (["form-1", "pending"], ["granted", "withdrawn"]),
        (["no", "pending"], ["withdrawn", "withdrawn"]),
        (["pending", "form-1", "pending"], ["unconfirmed", "granted", "withdrawn"]),
    ],
)
def test_an_earlier_releases_unclear_denial_withdraws_only_after_a_decision(run, cells, statuses):
    for number, cell in enumerate(cells):
        row = {"identity_id": "ada", "consent": cell, "refused": cell != "form-1"}
        storage.write_bytes(f"{run}/consent/{number}-a.jsonl", json.dumps(row).encode())
    assert summary(consent.history(run)) == [(0, status, cell) for status, cell in zip(statuses, cells)]


@pytest.mark.parametrize(
    ("cells", "events"),
    [
        ({"consent": "form-2"}, [(2, "erased", ""), (3, "granted", "form-2")]),
        ({"consent": "pending"}, [(2, "erased", ""), (3, "unconfirmed", "pending")]),
        (
            {"consent": "form-2", "consent_status": "withdrawn"},
            [(2, "erased", ""), (3, "withdrawn", "withdrawn, form-2")],
        ),
    ],
)
def test_a_manifest_decides_again_once_a_deleted_id_is_allowed(run, cells, events):
    consent.grant(run, "ada", "form-1")
    tombstones.create(run, "ada")
    consent.forget(run, "ada")
    storage.remove(f"{run}/{tombstones.TOMBSTONES}")
    for _ in range(2):
        note(run, **cells)
        assert summary(consent.history(run)) == events


def test_a_manifest_repeats_its_withdrawal_if_another_event_came_first(run, monkeypatch):
    append = consent_log.append

    def grant_first(*arguments):
        monkeypatch.setattr(consent_log, "append", append)
        consent.grant(run, "ada", "form-1")
        return append(*arguments)

    monkeypatch.setattr(consent_log, "append", grant_first)
    note(run, consent="no")
    assert summary(consent.history(run)) == [(1, "granted", "form-1"), (2, "withdrawn", "no")]


def test_a_row_without_a_reference_gives_no_first_grant_even_if_the_recipe_needs_none(run):
    rows = [ManifestRow("ada", []), ManifestRow("bo", [], consent="form-1")]
    permission.note(run, rows, Identities(require_consent=False))
    assert [event.identity_id for event in consent.history(run)] == ["bo"]


def test_a_first_grant_that_races_with_a_deletion_does_not_keep_the_id(run, monkeypatch):
    add = consent_log.add_first_grants
    monkeypatch.setattr(consent_log, "add_first_grants", lambda *call: tombstones.create(run, "ada") or add(*call))
    permission.note(run, [ManifestRow(name, [], consent="form-1") for name in ("ada", "bo")], Identities())
    assert [event.identity_id for event in consent.history(run)] == ["bo"]


@pytest.mark.parametrize(
    ("status", "reference", "text"),
    [
        ("withdrawn", "form-1", "if they consent again, write granted there"),
        ("asked", "form-1", "write granted or withdrawn there"),
        ("yet to ask", "form-1", "write granted or withdrawn there"),
        ("granted", "no", "says 'no', although consent_status is granted"),
        (None, "no", "says 'no' — write granted or withdrawn into the column consent_status"),
        (None, "n/a", "has no consent reference: the manifest's column consent says 'n/a'"),
        (None, "", "has no consent reference — "),
    ],
)
def test_the_error_for_a_row_says_what_to_write(status, reference, text):
    row = ManifestRow("ada", [], consent=reference, consent_status=status)
    with pytest.raises(IdentityError, match=text):
        permission.check_consent(row, Identities(require_consent=True))


@pytest.mark.parametrize("ask", [permission.Watch.now, lambda watch, refresh_s: watch.of("ada", refresh_s)])
def test_a_watch_reads_again_once_its_result_has_reached_the_age(run, ask):
    times = iter([100, 102.5, 103, 105.5, 900])
    watch = permission.Watch(run, lambda: next(times))
    sequences = []
    for _ in range(5):
        consent.withdraw(run, "ada")
        sequences.append(ask(watch, 3).latest_event("ada").sequence)
    assert sequences == [1, 1, 3, 3, 5]


@pytest.mark.parametrize(
    ("originals", "expected"),
    [
        ("abc", ["a", "b", "c"]),
        ("abcde", ["abc", "bcd", "cde"]),
        ("abcdef", ["abcd", "bcde", "cdef"]),
        ("abcdefgh", ["abcdef", "bcdefg", "cdefgh"]),
        ("a", ["a", "", ""]),
    ],
)
def test_a_copy_may_derive_from_as_many_later_originals_as_the_job_has_skipped(originals, expected):
    person = Identity("ada", "team", ["1.png", "2.png", "3.png"], originals=list(originals))
    assert list(map("".join, possible_originals(person).values())) == expected


def store_person(run, name="ada", contents=("first", "second")):
    photos = [f"identities/{name}/{content}.png" for content in contents]
    hashes = [storage.write_bytes(f"{run}/{uri}", content.encode()) for uri, content in zip(photos, contents)]
    person = Identity(name, "team", photos, originals=[f"original {content}" for content in contents])
    Run(run).write(identity_uri(name), [person], Identity)
    return person, hashes


def test_a_copy_in_an_earlier_run_is_recognised_by_its_original_or_as_the_source(run):
    person, (first, second) = store_person(run)
    sources = {"earlier": ["original first"], "original second": [], "other": ["lost"], second: ["original first"]}
    _inherited.add(run, "ada", _inherited.History(sources, []))
    assert list(hashes_in_all_runs(run, person).values()) == [[first, "earlier"], [second, "original second"]]


def test_only_a_missing_record_means_that_a_person_has_no_photos(run):
    store_person(run)
    assert taken_down.load_identity(run, "bo") is None
    with outage(Path(run)), pytest.raises(StorageError):
        taken_down.load_identity(run, "ada")


@pytest.mark.parametrize(
    ("record", "kept"),
    [
        (b'{"tenant": "team"}', 1),
        (b'{"tenant": "admin"}', 0),
        (b'{"tenant": "top"}', 0),
        (b"{", 0),
        (b"{}", 0),
        (b"7", 0),
    ],
)
def test_a_last_photo_stays_usable_only_if_its_owner_has_merely_cleared_it(run, record, kept):
    name = f"enrolled-{'0' * 16}"
    store_person(run, name, ["only"])
    holder = taken_down.person_key("team", name)
    storage.write_bytes(f"{run}/taken-down/{holder}/{taken_down.photo_key(holder, 'original only')}-1.json", record)
    assert len(taken_down.load_identity(run, name).photos) == kept


def test_a_block_covers_the_id_and_the_photos_until_it_is_lifted(run):
    store_person(run)
    known = [blocks.name_hash("team", "ADA"), blocks.photo_hash("team", "original second")]
    unknown = [blocks.name_hash("other team", "ada"), blocks.photo_hash("team", "original third")]
    for change, is_blocked in [(blocks.block, True), (blocks.unblock, False), (blocks.block, True)]:
        change(run, "ada")
        assert [blocks.matches_block(run, [each], []) for each in known] == [is_blocked] * 2
        assert [blocks.matches_block(run, unknown, holders) for holders in ([], [ADA])] == [False, is_blocked]


def test_the_hashes_of_a_block_are_read_only_once(run):
    blocks.block(run, "ada")
    with mock.patch.object(consent_log, "read_block_event", wraps=consent_log.read_block_event) as read:
        assert not any(blocks.matches_block(run, [name], []) for name in "abc")
    assert read.call_count == 1


def test_only_a_grant_that_reverses_something_contacts_the_linked_runs(run, monkeypatch):
    shared = []
    monkeypatch.setattr(_linked_denials, "share_or_warn", lambda *_: shared.append(len(consent.history(run))))
    for number in range(3):
        consent.grant(run, "ada", f"form-{number}")
    assert shared == [2, 3]


@pytest.mark.parametrize(
    ("status", "source", "succeeds"),
    [
        ("granted", "command", True),
        ("unconfirmed", "manifest", True),
        ("withdrawn", "deletion", True),
        ("withdrawn", "command", False),
        ("withdrawn", "manifest", False),
    ],
)
def test_a_grant_fails_only_if_a_withdrawal_overtakes_it(run, monkeypatch, status, source, succeeds):
    append = consent_log.append

    def overtake(*arguments):
        monkeypatch.setattr(consent_log, "append", append)
        append(run, ADA, consent.ConsentEvent("ada", 1, status, source))
        return append(*arguments)

    monkeypatch.setattr(consent_log, "append", overtake)
    with nullcontext() if succeeds else pytest.raises(IdentityError, match="the withdrawal wins"):
        assert consent.grant(run, "ada", "form-1").sequence == 2


@pytest.mark.parametrize(
    ("events", "revoked"),
    [
        (["granted tenant:a", "withdrawn operator", "granted tenant:a"], "01"),
        (["granted tenant:a", "withdrawn tenant:a"], ""),
        (["granted tenant:a", "withdrawn ", "granted "], "01"),
        (["withdrawn admin:root", "unconfirmed operator", "erased operator"], "0"),
        (["withdrawn operator", "granted admin:root"], ""),
        (["unconfirmed operator"], ""),
    ],
)
def test_references_are_revoked_from_an_operators_withdrawal_until_an_operators_grant(run, events, revoked):
    for number, event in enumerate(events):
        status, _, actor = event.partition(" ")
        consent_log.append(
            run, ADA, consent.ConsentEvent("ada", number + 1, status, "command", str(number), actor=actor)
        )
    assert consent.revoked_references(run, "ada") == set(revoked)


@pytest.mark.parametrize(
    ("status", "source", "is_filled"),
    [("granted", "command", True), ("granted", "manifest", False), ("erased", "deletion", False)],
)
def test_only_a_grant_by_command_fills_a_rows_empty_cells(status, source, is_filled):
    event = consent.ConsentEvent("ada", 4, status, source)
    rows = [ManifestRow("ada", [], **cells) for cells in ({}, {"consent": "no"}, {"consent_status": "withdrawn"})]
    filled = ManifestRow("ada", [], consent="consent record 4", consent_status="granted")
    assert [consent.with_recorded_grant(row, event) for row in rows] == [filled if is_filled else rows[0], *rows[1:]]


@pytest.mark.parametrize("seen", ["", "1-a.jsonl", "2-a.jsonl", "3-a.jsonl"])
@pytest.mark.parametrize("status", ["granted", "unconfirmed", "withdrawn"])
def test_an_earlier_releases_denial_holds_unless_the_latest_event_has_seen_it_or_withdraws(run, seen, status):
    storage.write_bytes(f"{run}/consent/2-a.jsonl", b'{"identity_id": "ada", "consent": "no"}')
    consent_log.append(run, ADA, consent.ConsentEvent("ada", 1, status, "command", legacy_file=seen))
    is_replaced = seen == "2-a.jsonl" or status == "withdrawn"
    assert permission.read(run).latest_event("ada").source == ("command" if is_replaced else "earlier version")


@pytest.mark.parametrize("cell", ["a no", "no", "withdrawn"])
def test_a_manifests_words_are_quoted_and_never_taken_for_a_deletion_or_a_block(run, cell):
    note(run, consent=cell)
    assert permission.read(run).why("ada").problem == f"ada has not consented: the manifest said '{cell}'"
