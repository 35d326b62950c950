"""Commands, verdicts and the report know which version is in use after a review.

`train` publishes a version of ada with passing test clips, and moves `prod` to a final one as a retraining does.
"""

import json

import pytest

from magicid import adapters, recipe
from magicid.adapters import _rejected_imports, _standing
from magicid.errors import AdapterError
from magicid.evaluation.report import build_report
from magicid.people.privacy import consent
from magicid.runs.directory import Run
from magicid.runs.ledger import Ledger
from tests.commands import magicid
from tests.reviews import decide, require_approval, state_of, store_test_clips
from tests.serve.endpoint import BASE_SHA256, publish


@pytest.fixture
def run(tmp_path):
    Run(str(tmp_path)).open(recipe.load("demo"), BASE_SHA256)
    return str(tmp_path)


def train(run, value, release="final", likeness=0.9):
    adapter = publish(run, "ada", "team", value, release=release)
    store_test_clips(run, adapter, [{"face_sim": likeness}])
    if release == "final":
        adapters.set_alias(run, "ada", "prod", adapter.version)
    ledger = Ledger(Run(run), value, every_s=0)
    ledger.update("ada", owner="team", state="done", adapter=adapter.version)
    ledger.close()
    return adapter


def verdict(run):
    (row,) = json.loads(magicid("verdicts", run, "--json"))
    return row


def test_a_bare_name_approves_the_successor_of_a_rejected_version(run):
    rejected = train(run, 1)
    magicid("adapters", "reject", run, "ada", "--reason", "lighter skin")
    successor = train(run, 2, "held")
    assert verdict(run)["awaiting"] == successor.version
    assert f"videos use {successor.version}" in magicid("adapters", "approve", run, "ada")
    assert (verdict(run)["served"], verdict(run)["problems"]) == (True, [])
    history = json.loads(magicid("adapters", "show", run, "ada"))["history"]
    assert [(each["version"], each["decision"], each["reason"]) for each in history] == [
        (rejected.version, "rejected", "lighter skin"),
        (successor.version, "approved", ""),
    ]


@pytest.mark.parametrize("command", ["approve", "reject"])
def test_a_bare_name_is_not_enough_if_a_pilots_variant_follows_the_rejected_version(run, command):
    rejected = train(run, 1)
    decide(run, rejected, "rejected")
    variant = publish(run, "ada", "team", 2, release="pilot")
    assert f"ada@{variant.version}" in magicid("adapters", command, run, "ada", code=2)
    assert (state_of(run, rejected), state_of(run, variant)) == ("rejected", "pending")


@pytest.mark.parametrize(("decision", "continued"), [(None, "new"), ("approved", "new"), ("rejected", "old")])
def test_a_further_training_continues_the_newer_version_unless_it_was_rejected(tmp_path, decision, continued):
    run = str(tmp_path)
    require_approval(run)
    versions = {"old": publish(run, "ada", "team", 1), "new": publish(run, "ada", "team", 2)}
    decide(run, versions["old"], "approved")
    if decision:
        decide(run, versions["new"], decision)
    assert _standing.read(run, "ada").training_base == versions[continued].version


def test_the_version_that_stands_in_for_a_pending_one_cannot_be_deleted(run):
    require_approval(run)
    old = train(run, 1)
    new = train(run, 2)
    decide(run, old, "approved")
    assert "is in use" in magicid("adapters", "delete", run, f"ada@{old.version}", "--yes", code=2)
    decide(run, new, "approved")
    assert magicid("adapters", "delete", run, f"ada@{old.version}", "--yes").endswith(f"videos use {new.version}\n")


def test_a_rollback_to_a_pending_version_names_the_one_that_stays_in_use(run):
    require_approval(run)
    old = train(run, 1)
    new = train(run, 2)
    decide(run, new, "approved")
    output = magicid("adapters", "rollback", run, "ADA", "prod")
    assert f"warning ada@{old.version} has not been approved" in output
    assert f"videos use {new.version}; {old.version} awaits a decision" in output


def test_a_rejection_that_leaves_no_version_names_the_way_back(run):
    first = train(run, 1)
    train(run, 2)
    assert f"approve {run} ada@{first.version}" in magicid("adapters", "reject", run, "ada")


def test_no_version_is_in_use_without_consent(run):
    train(run, 1)
    consent.withdraw(run, "ada")
    assert "no version is in use" in magicid("adapters", "approve", run, "ada")


@pytest.mark.parametrize(
    ("likeness", "state", "decision", "shown", "ready"),
    [
        (0.9, "ready", "rejected", "rejected", 0),
        (0.9, "ready", "pending", "awaiting approval", 0),
        (0.1, "flagged", "approved", "approved", 1),
    ],
)
def test_the_report_and_the_status_show_the_decision(run, monkeypatch, likeness, state, decision, shown, ready):
    monkeypatch.setenv("COLUMNS", "200")
    require_approval(run)
    decide(run, train(run, 1, likeness=likeness), decision)
    report = build_report(Run(run))
    assert f"{ready} of 1 person is ready" in report
    assert f">{shown}</span>" in report
    assert f"ada {shown}" in " ".join(magicid("status", run).split())
    (entry,) = json.loads(magicid("status", run, "--json"))["verdicts"]
    assert (entry["state"], entry["decision"]) == (state, decision)


def test_a_verdict_does_not_call_a_rejected_version_served(run):
    train(run, 1)
    added = publish(run, "ada", "team", 2)
    adapters.set_alias(run, "ada", "prod", added.version)
    decide(run, added, "rejected")
    assert verdict(run)["problems"][0]["problem"].endswith("but none is served")


def test_rejected_weights_do_not_return_as_a_converted_file(run):
    rejected = train(run, 1)
    _rejected_imports.check(run, "ada", "c" * 64, source_files=[rejected.weights])
    decide(run, rejected, "rejected")
    for name in ("ada", "other"):
        with pytest.raises(AdapterError, match=f"weights of ada@{rejected.version}"):
            _rejected_imports.check(run, name, "c" * 64, source_files=[rejected.weights])


def test_rejected_weights_cannot_be_pulled_under_another_name(run, tmp_path_factory):
    copy = tmp_path_factory.mktemp("copy")
    train(run, 1)
    magicid("adapters", "push", run, "ada", copy)
    assert str(copy) in magicid("adapters", "reject", run, "ada")
    assert "a reviewer has rejected" in magicid("adapters", "pull", copy, run, "--name", "other", code=2)
    assert "no version is in use" in magicid("adapters", "pull", copy, run)
