"""Tests approving and rejecting versions of a person's adapter, and which version is then used for videos.

`publish(run, person, owner, value)` stores a tiny adapter, and each `value` gives another version. `decide` records an
admin's decision. The owner is the customer to whom the person belongs. A pending version is usable unless the run
requires approval.
"""

from __future__ import annotations

import csv
import io

import pytest

from magicid import adapters, storage
from magicid.adapters import _decisions
from magicid.adapters._decisions import Decision, Decisions, Policy
from magicid.errors import AdapterError, IdentityError
from magicid.operations.deletion import sweep
from magicid.runs import layout, tombstones
from magicid.videos._delivery import records
from tests.commands import magicid
from tests.reviews import decide, require_approval, state_of
from tests.serve.endpoint import publish


@pytest.fixture
def run(tmp_path):
    return str(tmp_path / "run")


def test_the_verdicts_show_every_reason_that_still_applies(run):
    publish(run, "ada", "team")

    def reason_after(command, reason=""):
        magicid("adapters", command, run, "ada", "--reason", reason)
        (row,) = csv.DictReader(io.StringIO(magicid("verdicts", run)))
        return row["reason"]

    assert reason_after("reject", "lighter skin") == "lighter skin"
    assert reason_after("reject") == "lighter skin"
    assert reason_after("reject", "another face") == "lighter skin | another face"
    assert reason_after("reject", "lighter skin") == "lighter skin | another face"
    assert reason_after("approve", "the light explains it") == "the light explains it"
    assert reason_after("reject", "wrong hair") == "wrong hair"


def test_an_owners_simultaneous_approval_ends_no_reason_of_an_admin():
    version = "a" * 12
    history = [Decision(version, 1, "rejected", False), Decision(version, 2, "approved", True)]
    history.append(Decision(version, 3, "rejected", True))
    decisions = Decisions.from_listing([decision.file_name for decision in history], Policy())
    assert decisions.in_force(version) == [history[0], history[2]]


def test_the_commands_record_who_decided_when_and_why(run):
    ada = publish(run, "ada", "team")
    publish(run, "bruno", "team")
    # The run records a folder to which a batch job delivered videos of ada.
    records.add(run, "ada", "memory://campaign")
    magicid("adapters", "approve", run, "ADA", "bruno", "--reviewer", "first shift")
    output = magicid("adapters", "reject", run, f"ada@{ada.version[:6]}", "--reason", "=skin", "--reviewer", "lead")
    assert f"ada@{ada.version} is rejected; no version is in use" in output
    assert "memory://campaign may hold videos" in output

    rows = list(csv.DictReader(io.StringIO(magicid("verdicts", run))))
    assert [(row["decision"], row["reviewer"], row["reason"], row["served"]) for row in rows] == [
        ("rejected", "lead", "'=skin", "False"),
        ("approved", "first shift", "", "True"),
    ]
    assert rows[0]["decided_at"] >= rows[1]["decided_at"] > "2020"
    assert "not_served" not in rows[0]["codes"]  # The verdict describes the version, not its review.
    assert "rejected" in magicid("adapters", "list", run)
    magicid("adapters", "verify", run)
    assert layout.undeclared(storage.list_relative(run)) == []


def test_one_wrong_name_records_no_decision(run):
    ada = publish(run, "ada", "team")
    publish(run, "early", "team", release=adapters.PREVIEW)
    assert "no adapter" in magicid("adapters", "approve", run, "ada", "nobody", code=2)
    assert "only a preview" in magicid("adapters", "approve", run, "ada", "early", code=2)
    assert state_of(run, ada) == "pending"


def test_the_requirement_can_be_set_before_a_run_and_for_an_existing_one(run):
    assert "no job has used this folder" in magicid("adapters", "approval", run, "--require")
    assert layout.undeclared(storage.list_relative(run)) == []
    ada = publish(run, "ada", "team")
    output = magicid("adapters", "approval", run, "--owners")
    assert "an admin or the owner is required" in output
    assert "1 of 1 people have no approved version" in output
    assert "not required" in magicid("adapters", "approval", run, "--no-require")
    assert adapters.resolve_usable_version(run, "ada") == ada


@pytest.mark.parametrize("content", [b"", b"{}", b"[]", b"7", b'{"required": "perhaps"}'])
def test_a_damaged_policy_requires_approval(run, content):
    publish(run, "ada", "team")
    storage.write_bytes(storage.join(run, "approval.json"), content)
    assert adapters.served_version(run, "ada") is None


def test_a_damaged_decision_stays_in_force(run):
    ada = publish(run, "ada", "team")
    decision = _decisions.decide(run, ada, "rejected", "operator")
    storage.write_bytes(_decisions.location_of(run, "ada", decision), b"{")
    assert adapters.served_version(run, "ada") is None
    assert "rejected" in magicid("verdicts", run)


def test_the_last_approved_version_stays_in_use_until_its_successor_is_approved(run):
    require_approval(run)
    first, second, third = (publish(run, "ada", "team", value) for value in (1, 2, 3))
    decide(run, first, "approved")
    assert adapters.resolve_usable_version(run, "ada") == first
    for version in (first, second, third):
        adapters.set_alias(run, "ada", "prod", version.version)
    assert adapters.resolve_usable_version(run, "ada") == adapters.resolve_usable_version(run, "ada@prod") == first
    decide(run, second, "approved")
    assert adapters.served_version(run, "ada") == second
    assert "videos use " + third.version in magicid("adapters", "approve", run, "ada")
    decide(run, third, "rejected")
    assert adapters.served_version(run, "ada") == second
    assert adapters.look_up_version(run, "ada") == third


def test_a_version_that_nobody_reviewed_does_not_replace_a_rejected_one(run):
    publish(run, "ada", "team", 1)
    decide(run, publish(run, "ada", "team", 2), "rejected")
    with pytest.raises(AdapterError, match="retrain ada, or approve another version") as refusal:
        adapters.resolve_usable_version(run, "ada")
    assert refusal.value.code == "not_approved"


def test_an_approved_pilot_variant_does_not_become_the_default(run):
    require_approval(run)
    publish(run, "ada", "team", 1)
    variant = publish(run, "ada", "team", 2, release=adapters.PILOT, variant="short")
    decide(run, variant, "approved")
    assert adapters.served_version(run, "ada") is None
    assert adapters.resolve_usable_version(run, "ada@short") == variant


@pytest.mark.parametrize(
    ("simultaneous", "in_force"),
    [
        # A decision is (state, whether the owner made it rather than an admin).
        ([("approved", True), ("rejected", False)], ("rejected", False)),
        ([("approved", False), ("rejected", True)], ("rejected", True)),
        ([("rejected", True), ("rejected", False)], ("rejected", False)),
    ],
)
def test_of_two_simultaneous_decisions_the_stricter_counts(simultaneous, in_force):
    version = "0" * 12
    names = [Decision(version, 2, *decision).file_name for decision in simultaneous]
    for listed in (names, names[::-1]):
        assert Decisions.from_listing(listed, Policy()).latest[version] == Decision(version, 2, *in_force)


def test_an_owners_decision_that_raced_an_admins_rejection_does_not_count():
    version = "0" * 12
    history = [("rejected", False), ("approved", True), ("pending", False), ("approved", True)]
    names = [Decision(version, sequence, *each).file_name for sequence, each in enumerate(history, start=9)]
    states = [Decisions.from_listing(names[:count], Policy()).state_of(version) for count in (2, 4)]
    assert states == ["rejected", "approved"]


def test_an_owners_approval_counts_only_while_the_operator_accepts_it(run):
    ada = publish(run, "ada", "team")
    _decisions.decide(run, ada, "approved", "tenant:team", by_owner=True)
    require_approval(run)
    assert adapters.served_version(run, "ada") is None
    require_approval(run, owners_may_approve=True)
    assert adapters.served_version(run, "ada") == ada


def test_a_rejection_outlasts_its_version_but_not_its_person(run):
    decide(run, publish(run, "ada", "team"), "rejected")
    adapters.delete(run, "ada")
    with pytest.raises(AdapterError, match="no adapter of ada"):
        adapters.delete(run, "ada")
    assert state_of(run, publish(run, "ada", "team")) == "rejected"
    sweep.delete(run, "ada")
    assert adapters.list_adapter_files(run) == {}


def test_a_decision_during_a_deletion_leaves_no_file(run):
    ada = publish(run, "ada", "team")
    # This marks ada as deleted, but leaves her files in place.
    tombstones.update(run, "ada")
    with pytest.raises(IdentityError, match="was deleted"):
        decide(run, ada, "approved")
    assert state_of(run, ada) == "pending"
