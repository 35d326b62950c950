"""A restore undoes neither a reviewer's rejection of an adapter version nor the rule that versions need approval.

`site` starts with one unreviewed version each of ada and bruno. `decide` writes a decision only to the folder "run". A
request by the admin `site.root` also reaches the database in "data". `site.lose` removes these folders, and
`site.traces` searches the run's and the videos' files, but not the database, for a text.
"""

from __future__ import annotations

import pytest

from magicid import adapters, storage
from magicid.operations.deletion import sweep
from tests.reviews import decide, require_approval, state_of
from tests.serve.endpoint import BASE, publish
from tests.serve.enrolment_bench import ok

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("lost", "later_backup"),
    [(("data",), None), (("run",), None), (("run", "data"), ()), (("run", "data"), ("--only-permissions",))],
    ids=["in the run", "in the database", "in a later backup", "in the copy of the permissions"],
)
def test_a_rejection_since_the_backup_stays_in_force_wherever_it_survives(site, lost, later_backup):
    ada = site.endpoint.ada
    decide(site.run.location, ada, "approved")
    first = site.back_up()
    ok(site.root.put(f"/v1/models/{BASE}:ada@{ada.version}/decision", json={"decision": "rejected"}))
    if later_backup is not None:
        site.back_up(*later_backup)
    site.lose(*lost)
    site.restore(first)
    assert [site.request_video("ada").status_code, state_of(site.run.location, ada)] == [403, "rejected"]
    assert ok(site.root.get("/v1/reviews"))["data"][0]["versions"][0]["reviewer"] == "admin:root"


@pytest.mark.parametrize("options", [(), ("--only-permissions",)])
def test_a_later_requirement_returns_with_an_earlier_backup(site, options):
    first = site.back_up()
    require_approval(site.run.location)
    site.back_up(*options)
    site.lose("run", "data")
    site.restore(first)
    assert site.request_video("ada").status_code == 403


def test_a_rejection_in_a_run_that_was_lost_outranks_the_backups_longer_history(site):
    for state in ("rejected", "approved"):
        decide(site.run.location, site.endpoint.ada, state)
    site.back_up()
    site.lose("run")
    decide(site.run.location, publish(site.run.location, "ada", "team-a"), "rejected")
    site.restore()
    assert site.request_video("ada").status_code == 403


def test_a_deleted_version_returns_as_rejected(site):
    site.back_up()
    decide(site.run.location, site.endpoint.ada, "rejected")
    adapters.delete(site.run.location, "ada")
    site.restore()
    assert adapters.list_identities(site.run.location) == ["ada", "bruno"]
    assert site.request_video("ada").status_code == 403


def test_a_deleted_persons_decisions_leave_the_shared_copy_and_do_not_return(site):
    ada = site.endpoint.ada
    ok(site.root.put(f"/v1/models/{BASE}:ada@{ada.version}/decision", json={"decision": "rejected"}))
    first = site.back_up()
    site.back_up("--only-permissions")
    sweep.delete(site.run.location, "ada")
    shared = site.back_up("--only-permissions")
    assert not any("ada/" in name for name in storage.list_relative(shared))
    site.lose("run")
    site.restore(first)
    assert site.traces("/ada/") == []
