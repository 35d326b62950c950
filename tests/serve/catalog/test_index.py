"""The index of published people follows the run, and a stale index allows nothing.

Every run here counts as large, so only `follow_run`, the dispatcher's task, and the API's own changes update the index.
team-a (`bench.a`) owns ada, and team-b (`bench.b`) owns bruno.
"""

import threading

import pytest
import sqlalchemy as sa

from magicid import adapters, storage
from magicid.adapters import _decisions
from magicid.errors import StorageError
from magicid.people.privacy import blocks, consent
from magicid.runs import tombstones
from serve.catalog import index, pages
from serve.tables import index_passes, people_index
from tests.reviews import decide, require_approval
from tests.serve.calls import error_of
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import Bench, ok


@pytest.fixture
def bench(tmp_path, monkeypatch):
    monkeypatch.setattr(index, "SMALL_FOLDER", 0)
    monkeypatch.setattr("magicid.storage._skipped_listing.SMALL_FOLDER", 0)
    bench = Bench(tmp_path)
    bench.index = index.PeopleIndex(bench.endpoint.database, bench.run.location)
    bench.index.follow_run()
    return bench


def reviews(client, **filters):
    return [each["identity"] for each in ok(client.get("/v1/reviews", params=filters))["data"]]


def models(client, **parameters):
    return [each["identity"] for each in ok(client.get("/v1/models", params=parameters))["data"]]


def indexed(bench):
    with bench.endpoint.database.reading() as connection:
        return dict(connection.execute(sa.select(people_index.c.identity_id, people_index.c.decision)).all())


@pytest.mark.parametrize("deny", [consent.withdraw, blocks.block, tombstones.create, adapters.delete])
def test_a_stale_index_offers_no_one_whom_the_run_denies(bench, deny):
    deny(bench.run.location, "ada")
    assert indexed(bench)["ada"] == "pending"
    assert reviews(bench.root) == ["bruno"]
    assert [each["identity"] for each in ok(bench.root.put("/v1/reviews/sessions/a", json={}))["data"]] == ["bruno"]
    assert [each["identity"] for each in ok(bench.a.get("/v1/models?limit=9"))["data"] if each["available"]] == [None]
    bench.index.compare_all()
    assert indexed(bench).get("ada", "denied") == "denied"


def test_a_stale_owner_reveals_nothing(bench):
    storage.remove(bench.run.path("adapters", "ada"))
    publish(bench.run.location, "ada", "team-b")
    assert (models(bench.a, limit=9), reviews(bench.a)) == ([None], [])
    assert reviews(bench.b) == ["ada", "bruno"], "reading the stale row has repaired it"


@pytest.mark.parametrize("write", ["flush", "close"])
def test_a_jobs_publication_needs_no_full_pass(bench, write):
    version = publish(bench.run.location, "chidi", "team-a").version
    bench.ledger.update("chidi", owner="team-a", state="done", adapter=version)
    bench.ledger.update("no id!", owner="team-a", state="failed")
    getattr(bench.ledger, write)()
    publish(bench.run.location, "by-command", "team-a")
    bench.index.follow_run()
    assert reviews(bench.a) == ["ada", "chidi"]
    assert ok(bench.a.get("/v1/models/face-world:by-command"))["available"], "a single person needs no index"
    bench.index.store.clock = lambda: bench.endpoint.database.clock() + index.FULL_PASS_S
    bench.index.follow_run()
    assert reviews(bench.a) == ["ada", "by-command", "chidi"]


def test_the_apis_own_changes_are_indexed_at_once(bench):
    identity = bench.enrol(bench.a)
    version = bench.finish(identity)
    bench.index.follow_run()
    for path, body, decision in (
        (f"models/face-world:{identity}@{version}/decision", {"decision": "rejected"}, "rejected"),
        ("identities/42/consent", {"consent_status": "withdrawn"}, "denied"),
        ("identities/42/consent", {"consent_status": "granted", "consent": "form-18"}, "rejected"),
        (f"identities/{identity}/block", {}, "denied"),
    ):
        ok(bench.root.put(f"/v1/{path}".replace("/42/", f"/{identity}/"), json=body))
        assert indexed(bench)[identity] == decision
    ok(bench.a.delete("/v1/identities/42"))
    assert identity not in indexed(bench)


def test_an_owners_approval_follows_each_change_of_the_policy(bench):
    _decisions.decide(bench.run.location, bench.endpoint.ada, "approved", "owner", by_owner=True)
    bench.index.compare_all()
    require_approval(bench.run.location)
    bench.index.follow_run()
    assert reviews(bench.root, decision="pending") == ["ada", "bruno"]
    _decisions.write_policy(bench.run.location, required=True, owners_may_approve=True)
    bench.index.follow_run()
    assert reviews(bench.root, decision="approved") == ["ada"]


def test_a_person_with_two_owners_is_listed_as_each_key_sees_them(bench):
    decide(bench.run.location, bench.endpoint.ada, "approved")
    publish(bench.run.location, "ada", "team-b", 2.0)
    bench.index.compare_all()
    assert reviews(bench.a, decision="approved") == ["ada"]
    assert reviews(bench.b, decision="pending") == reviews(bench.root) == ["ada", "bruno"]
    summaries = [ok(client.get("/v1/reviews/summary")) for client in (bench.a, bench.root)]
    assert [(each["pending"], each["approved"]) for each in summaries] == [(0, 1), (2, 0)]


def test_a_person_with_several_rows_hides_no_one_from_a_page(bench):
    publish(bench.run.location, "ada", "team-b", 2.0)
    for name, owner in {"anna": "team-a", "zoe": "*"}.items():
        publish(bench.run.location, name, owner)
    bench.index.compare_all()
    assert models(bench.a, limit=3) == [None, "ada", "anna"]


def test_a_manifest_that_was_unreadable_is_read_by_the_next_pass(bench, monkeypatch):
    decide(bench.run.location, bench.endpoint.ada, "approved")
    newer = publish(bench.run.location, "ada", "team-a", 2.0)
    read_bytes = storage.read_bytes

    def fail_for_the_newer(location):
        if newer.version in location:
            raise StorageError("slow down", "wait")
        return read_bytes(location)

    with monkeypatch.context() as patch:
        patch.setattr(storage, "read_bytes", fail_for_the_newer)
        bench.index.compare_all()
    assert indexed(bench)["ada"] == "approved"
    bench.index.compare_all()
    assert indexed(bench)["ada"] == "pending"


@pytest.mark.parametrize("is_full_pass", [True, False])
def test_a_person_who_is_deleted_while_being_indexed_leaves_no_row(bench, monkeypatch, is_full_pass):
    publish(bench.run.location, "chidi", "team-a")
    replace = bench.index.store.replace

    def delete_first(names, rows):
        tombstones.create(bench.run.location, "chidi")
        replace(names, rows)

    monkeypatch.setattr(bench.index.store, "replace", delete_first)
    bench.index.compare_all() if is_full_pass else bench.index.note_change("chidi")
    assert "chidi" not in indexed(bench)


def test_a_pass_with_more_changes_than_one_batch_indexes_all(bench, monkeypatch):
    monkeypatch.setattr(index, "_BATCH", 1)
    decide(bench.run.location, bench.endpoint.ada, "approved")
    adapters.delete(bench.run.location, "bruno")
    publish(bench.run.location, "chidi", "team-a")
    bench.index.compare_all()
    assert indexed(bench) == {"ada": "approved", "chidi": "pending"}


def test_a_lost_index_is_rebuilt_and_requests_do_not_wait_long_for_it(bench, monkeypatch):
    with bench.endpoint.database.session() as connection:
        for table in (people_index, index_passes):
            connection.execute(sa.delete(table))
    may_list = threading.Event()
    list_files = adapters.list_adapter_files
    monkeypatch.setattr(adapters, "list_adapter_files", lambda *names: may_list.wait(30) and list_files(*names))
    with monkeypatch.context() as patch:
        patch.setattr(pages, "_BUILD_WAIT_S", 0)
        response = bench.root.get("/v1/reviews")
    may_list.set()
    assert (response.status_code, "retry-after" in response.headers) == (503, True)
    assert reviews(bench.root) == ["ada", "bruno"]


def test_a_chosen_id_that_starts_like_a_generated_one_works_once_it_is_indexed(bench):
    publish(bench.run.location, "enrolled-ada", "team-a")
    bench.index.compare_all()
    assert ok(bench.a.get("/v1/models/face-world:enrolled-ada"))["available"]
    assert ok(bench.a.delete("/v1/identities/Enrolled-Ada"))["adapters"]
    assert adapters.list_identities(bench.run.location) == ["ada", "bruno"]


def test_an_enrolled_person_whom_only_the_run_knows_is_served_without_the_index(bench):
    identity = "enrolled-" + "0" * 16
    consent.grant(bench.run.location, identity, "form-17")
    publish(bench.run.location, identity, "team-a")
    assert ok(bench.a.get(f"/v1/models/face-world:{identity}"))["available"]


def test_one_identity_shows_a_commands_withdrawal_before_the_next_full_pass(bench):
    consent.withdraw(bench.run.location, bench.create(bench.a))
    assert bench.get()["consent_status"] == "withdrawn"


def test_pages_of_models_add_up_to_the_whole_list(tmp_path, database):
    bench = Bench(tmp_path, database=database.engine.url.render_as_string(hide_password=False))
    for name, owner in {"Zoe": "team-a", "a_b": "team-a", "a-c": "*", "Anna": "team-b", "other": "team-b"}.items():
        publish(bench.run.location, name, owner)
    own = bench.enrol(bench.a, "Anton")
    granted = bench.enrol(bench.b, "anonymous")
    for identity in (own, granted):
        bench.finish(identity)
    for name in ("ANNA", granted):
        bench.endpoint.tenants.grant("team-a", name)

    def read_pages(client, **parameters):
        page = ok(client.get("/v1/models", params={"limit": 1, **parameters}))
        further = read_pages(client, **parameters | {"after": page["last_id"]}) if page["has_more"] else []
        return page["data"] + further

    for client in (bench.a, bench.root):
        whole = ok(client.get("/v1/models"))
        assert whole.keys() == {"object", "data"}
        assert read_pages(client) == whole["data"]
    assert [each["identity"] for each in read_pages(bench.a, search="AN")] == ["Anna", own]
    assert [each["identity"] for each in read_pages(bench.root, search="an")] == ["Anna", granted, own]
    assert (models(bench.a, search="a_"), models(bench.a, search="%"), models(bench.a, search="\0")) == (
        ["a_b"],
        [],
        [],
    )
    named = ok(bench.a.get("/v1/models", params={"identities": f"{own},{granted},other,../ada,\0"}))
    assert ([each["identity"] for each in named["data"]], named["names"]) == ([own, granted], {own: "Anton"})
    for parameters in ({"after": "ada"}, {"identities": "ada", "limit": 1}, {"identities": "," * 100}):
        assert error_of(bench.a.get("/v1/models", params=parameters), 400)["param"] == next(iter(parameters))
    bench.endpoint.database.close()
