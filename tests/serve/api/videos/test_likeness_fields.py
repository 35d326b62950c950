"""The API reports whether a face recogniser verified the person in a video, and lets a request demand that.

Likeness is the face's similarity to the person's photos. Up to `candidates` clips are generated to get a verified one.
No model runs here: `finish` stores the given result. `client` has the key of team-a, which owns ada.
"""

from __future__ import annotations

import httpx
import pytest

from magicid import storage
from magicid.runs.directory import Run
from serve.schema import (
    GenerationResult,
    Likeness,
)
from tests.serve.calls import as_tenant, error_of, post
from tests.serve.endpoint import BASE, Endpoint, Server, publish, store_identity

STRICT = {"prompt": "a person nods", "require_verified": True}


@pytest.fixture
def trained(endpoint: Endpoint) -> Endpoint:
    """Return an endpoint whose run holds ada's photos, as it does after her training."""
    store_identity(endpoint.run, "ada")
    return endpoint


def test_the_api_reports_likeness_per_video_and_per_model(
    trained: Endpoint, server: Server, client: httpx.Client
) -> None:
    created = post(client, model=f"{BASE}:ada", candidates=3, seed=7)
    assert (created["candidates"], created["candidates_made"], created["likeness"], created["verified"]) == (
        3,
        None,
        None,
        None,
    )
    job = trained.claim()
    assert job.request.candidates == 3
    trained.finish(
        job, GenerationResult(seed=57, candidates=2, people=(Likeness(0.61, verified=True, duplicate_face=True),))
    )
    video = client.get(f"/v1/videos/{job.id}").json()
    name = f"ada@{trained.ada.version}"
    assert video["likenesses"] == [{"name": name, "likeness": 0.61, "verified": True, "duplicate_face": True}]
    assert video["duplicate_face"] is True
    reported = ("seed", "candidates", "candidates_made", "likeness", "verified")
    assert [video[field] for field in reported] == [57, 3, 2, 0.61, True]

    with as_tenant(server, trained, "root") as admin, as_tenant(server, trained, "team-b") as guest:
        trained.tenants.grant("team-b", "ada")
        post(guest, model=f"{BASE}:ada")
        trained.finish(trained.claim(), GenerationResult(seed=7, candidates=1, people=(Likeness(0.2, verified=False),)))
        for key, counts in ((client, (1, 1)), (guest, (1, 0)), (admin, (2, 1))):
            model = key.get(f"/v1/models/{BASE}:ada").json()
            assert (model["videos"], model["verified"]) == counts
        assert client.delete("/v1/identities/ada").json()["videos"] == 2
        assert trained.jobs.verified(None) == []


def test_require_verified_is_accepted_in_json_and_in_a_form(trained: Endpoint, client: httpx.Client) -> None:
    assert post(client, model=f"{BASE}:ada", **STRICT)["require_verified"] is True
    form = {name: (None, str(value).lower()) for name, value in {"model": f"{BASE}:ada", **STRICT}.items()}
    assert client.post("/v1/videos", files=form).json()["require_verified"] is True


def test_too_many_candidates_are_rejected(client: httpx.Client) -> None:
    assert error_of(client.post("/v1/videos", json=STRICT | {"candidates": 9}), 400)["param"] == "candidates"


def test_require_verified_needs_one_person_with_photos(trained: Endpoint, client: httpx.Client) -> None:
    assert error_of(client.post("/v1/videos", json=STRICT), 400)["param"] == "require_verified"
    publish(trained.run, "eve", "team-a")
    store_identity(trained.run, "eve")
    blend = {"lora": [{"name": "ada"}, {"name": "eve"}]}
    assert "a blend" in error_of(client.post("/v1/videos", json=STRICT | blend), 400)["message"]
    storage.remove(Run(trained.run).path("identities", "ada"))
    reported = error_of(client.post("/v1/videos", json={"model": f"{BASE}:ada", **STRICT}), 400)
    assert "trained here" in reported["message"]
    assert trained.jobs.list(None)[0] == [], "a rejected request creates no job"
