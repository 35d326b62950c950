"""A reviewer's key sees what a review needs and records decisions, and can do nothing else.

team-a owns ada and team-b owns bruno. `reviewer` is a client with the key of the tenant `desk`.
"""

from __future__ import annotations

import re

import numpy as np
import pytest
import sqlalchemy as sa
from fastapi.routing import iter_route_contexts
from starlette.testclient import TestClient
from typer.testing import CliRunner

from magicid.people.privacy import blocks
from serve import admin
from serve.records import keys
from serve.records.tenants import TenantError
from serve.tables import enrolment_photos, former_keys, tenants
from tests.reviews import require_approval, state_of, store_test_clips
from tests.serve.calls import error_of
from tests.serve.endpoint import BASE, publish, store_identity
from tests.serve.enrolment_bench import Bench, ok

REVIEW_ROUTES = {
    "GET /v1/caller",
    "GET /v1/reviews",
    "GET /v1/reviews/summary",
    "PUT /v1/reviews/sessions/{session_id}",
    "DELETE /v1/reviews/sessions/{session_id}",
    "PUT /v1/models/{model}/decision",
    "GET /v1/models/{model}/verdict",
    "GET /v1/models/{model}/test-clips",
    "GET /v1/models/{model}/test-clips/{clip_id}",
    "GET /v1/models/{model}/training-photos/{name}",
    "GET /v1/identities/{identity_id}/photos/{name}/thumbnail",
}


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path)


def run_admin(bench, *arguments):
    result = CliRunner().invoke(admin.app, [*arguments, f"data={bench.endpoint.settings.data}"])
    assert result.exit_code == 0, result.output
    return result.stdout.strip()


@pytest.fixture
def reviewer(bench):
    key = run_admin(bench, "add", "desk", "--reviewer")
    return TestClient(bench.endpoint.app, headers={"Authorization": f"Bearer {key}"})


def test_every_other_route_rejects_the_key(bench, reviewer):
    anonymous = TestClient(bench.endpoint.app)
    accepting = set()
    for route in iter_route_contexts(bench.endpoint.app.routes):  # These include the routes that OpenAPI omits.
        path = re.sub(r"\{.*?\}", "ada", route.path)
        for method in route.methods:
            without_key, with_key = (client.request(method, path, json={}) for client in (anonymous, reviewer))
            if without_key.status_code != 401:  # The route needs no key, so a key must add nothing.
                assert with_key.status_code == without_key.status_code, (method, path)
            elif with_key.status_code != 403 or (method != "HEAD" and "reviewer_only" not in with_key.text):
                accepting.add(f"{method} {route.path}")
    assert accepting == REVIEW_ROUTES


def test_the_key_approves_but_cannot_generate_unblock_or_delete(bench, reviewer):
    run = bench.run.location
    require_approval(run)
    model = ok(reviewer.get("/v1/reviews?search=ada"))["data"][0]["versions"][-1]["model"]
    review = ok(reviewer.put(f"/v1/models/{model}/decision", json={"decision": "approved"}))
    assert (state_of(run, bench.endpoint.ada), review["versions"][0]["reviewer"]) == ("approved", "reviewer:desk")

    blocks.block(run, "bruno", "letter")
    responses = [
        reviewer.post("/v1/videos", json={"model": model, "prompt": "a person nods"}),
        reviewer.delete("/v1/identities/bruno/block"),
        reviewer.delete("/v1/identities/bruno"),
    ]
    assert {error_of(response, 403)["code"] for response in responses} == {"reviewer_only"}
    assert error_of(reviewer.get(f"/v1/models/{BASE}:bruno/test-clips"), 403)["code"] == "identity_blocked"

    ok(reviewer.put(f"/v1/models/{model}/decision", json={"decision": "rejected"}))
    undone = bench.a.put(f"/v1/models/{model}/decision", json={"decision": "pending"})
    assert error_of(undone, 403)["code"] == "decision_refused"


def test_the_key_sees_the_clips_and_photos_of_every_tenant(bench, reviewer):
    run = bench.run.location
    store_identity(run, "ada", [np.zeros((64, 64, 3), np.uint8)])
    enrolled = publish(run, bench.create(bench.b, "42"), "team-b")
    with bench.endpoint.database.session() as connection:  # The fake photo check makes no thumbnails.
        connection.execute(sa.update(enrolment_photos).values(thumbnail=b"JPEG"))
    for adapter, photos in ((bench.endpoint.ada, 1), (enrolled, 3)):
        store_test_clips(run, adapter, [{}])
        model = f"/v1/models/{BASE}:{adapter.identity_id}"
        clips = ok(reviewer.get(f"{model}/test-clips"))
        paths = [f"{model}/verdict", clips["data"][0]["url"], *clips["photo_urls"]]
        assert [reviewer.get(path).status_code for path in paths] == [200] * (2 + photos)
    assert [person["name"] for person in ok(reviewer.get("/v1/reviews"))["data"]] == ["ada", "bruno", "42"]


def test_the_role_survives_a_rotation_and_excludes_other_roles(bench):
    store = bench.endpoint.tenants
    first = store.add("desk", reviewer=True)
    second = store.rotate("desk", keep_s=60)
    store.add_key("desk", "k" * 32)
    assert [store.authenticate(key).reviewer for key in (first, second, "k" * 32)] == [True] * 3
    assert store.is_retired(first)
    assert re.search(r"desk .* yes", run_admin(bench, "tenants"))
    with pytest.raises(TenantError, match="both an admin and a reviewer"):
        store.change("desk", admin=True)
    with pytest.raises(TenantError, match="both a verifier and a reviewer"):
        store.add("other", verifier=True, reviewer=True)

    # Release 0.9.0 looks a key up by its first 12 characters, and would treat any row as an ordinary tenant's.
    with bench.endpoint.database.reading() as connection:
        stored = {
            prefix for table in (tenants, former_keys) for prefix in connection.scalars(sa.select(table.c.key_prefix))
        }
    assert stored.isdisjoint(key[:12] for key in (first, second, "k" * 32))
    assert bench.endpoint.keys["team-a"][:12] in stored


def test_no_chosen_key_looks_like_a_reviewers(bench):
    key = keys.prefix("k" * 32, reviewer=True) + "k" * 32
    assert not bench.endpoint.tenants.authenticate(bench.endpoint.tenants.add("app", key=key)).reviewer
