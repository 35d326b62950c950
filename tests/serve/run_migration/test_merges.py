"""The merge of linked runs' denials copes with other writers, with deletions and with more than two runs.

`runs` are two linked runs, in which ada has one consent event.
"""

import pytest

from magicid import storage
from magicid.people.privacy import _linked_denials, blocks, consent, permission
from magicid.runs import deletions, tombstones
from magicid.runs.directory import Run
from tests.serve.backup.site import magicid


def once_before_creating(monkeypatch, part, action):
    """Call `action` just before the first file with `part` in its path is created."""
    create = storage.create_bytes

    def create_later(location, data):
        if part in location:
            monkeypatch.setattr(storage, "create_bytes", create)
            action()
        return create(location, data)

    monkeypatch.setattr(storage, "create_bytes", create_later)


def test_a_merge_starts_again_if_another_process_takes_its_number(runs, monkeypatch):
    old, new = runs
    consent.withdraw(old, "ada", "first letter", share=False)
    once_before_creating(monkeypatch, "events", lambda: consent.withdraw(new, "ada", "second letter", share=False))
    _linked_denials.share(old, "ada")
    assert consent.history(old) == consent.history(new)
    assert {event.reference for event in consent.history(new)} == {"form-1", "first letter", "second letter"}


@pytest.mark.parametrize("part", ["events", "decision-"])
def test_a_deletion_that_a_copied_record_overtakes_is_requested_again(runs, monkeypatch, part):
    old, new = runs
    if part == "events":
        consent.withdraw(old, "ada", share=False)
    else:
        with monkeypatch.context() as patch:
            patch.setattr(_linked_denials, "share", lambda *_: None)
            magicid("adapters", "reject", old, "ada", "--reason", "blurred")
    once_before_creating(monkeypatch, part, lambda: tombstones.create(new, "ada"))
    _linked_denials.share(old, "ada")
    assert deletions.pending(Run(new)) == ["ada"]


def test_a_merge_without_a_deletion_requests_none(runs):
    consent.withdraw(runs[0], "ada")
    magicid("adapters", "reject", runs[0], "ada", "--reason", "blurred")
    assert [deletions.pending(Run(run)) for run in runs] == [[], []]


def test_two_tombstones_keep_their_own_times_and_share_their_lists(runs):
    contents = [{"erased": "first", "made": ["a", "b"]}, {"erased": "second", "made": ["b", "c"], "photos": ["p"]}]
    for run, content in zip(runs, contents):
        storage.write_json(f"{run}/{tombstones.TOMBSTONES}/{tombstones.id_hash('bo')}.json", content)
    _linked_denials.share_all(runs[0])
    lists = {"made": ["a", "b", "c"], "photos": ["p"]}
    assert [tombstones.read(run, "bo") for run in runs] == [{"erased": time, **lists} for time in ("first", "second")]


def test_only_a_full_merge_compares_files_of_equal_size_and_a_quick_one_finds_new_files_on_both_sides(runs):
    old, new = runs
    blocks.block(old, "bo", share=False)
    consent.withdraw(new, "cy", share=False)
    for run, content in zip(runs, (b'{"status": "a"}', b'{"status": "b"}')):
        storage.write_bytes(f"{run}/consent/events/{tombstones.id_hash('di')}/00000001.json", content)
    _linked_denials.share_all(old, compares_content=False)
    assert all(permission.read(run).why(name) for run in runs for name in ("bo", "cy"))
    assert [len(consent.history(run, "di")) for run in runs] == [1, 1]
    _linked_denials.share_all(old)
    assert [len(consent.history(run, "di")) for run in runs] == [2, 2]


def test_a_grant_succeeds_with_a_warning_while_the_linked_run_is_unreachable(runs, caplog):
    storage.remove(runs[1])
    assert consent.grant(runs[0], "ada", "form-2").sequence == 2
    assert "has not reached a linked run" in caplog.text
