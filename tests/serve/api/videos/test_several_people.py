"""Several people in one video: the API request and the stored job. `test_sampler.py` generates such videos.

`client` has the key of team-a, which owns the adapters ada, eve and oil (used as a style), but not bruno. None in
`people` stands for a stranger, who has no adapter. A class word is the noun for a person in prompts.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest
import sqlalchemy as sa

from magicid import storage
from magicid.errors import BackboneError
from magicid.models import locations
from magicid.people.identities import Identity
from magicid.runs.directory import Run, identity_uri
from serve.database import Database
from serve.records.jobs import JobStore
from serve.schema import IN_PROGRESS, PEOPLE_NOT_FOUND, QUEUED
from serve.tables import jobs
from tests.serve.calls import as_tenant, error_of, finished_job, post
from tests.serve.endpoint import BASE, Endpoint, Server, publish
from tests.serve.job_records import ADA, claim
from tests.serve.job_records import REQUEST as RECORD


@pytest.fixture
def endpoint(tmp_path: Path) -> Endpoint:
    made = Endpoint(tmp_path)
    for number, name in enumerate(("eve", "oil")):
        publish(made.run, name, "team-a", value=3.0 + number)
    return made


def test_people_are_stored_from_left_to_right(endpoint: Endpoint, client: httpx.Client) -> None:
    made = post(client, people=["eve", "ada@latest"], lora={"name": "oil", "scale": 0.5})
    assert [name.partition("@")[0] for name in made["people"]] == ["eve", "ada"]
    assert [(lora["name"].partition("@")[0], lora["scale"]) for lora in made["lora"]] == [
        ("eve", 1.0),
        ("ada", 1.0),
        ("oil", 0.5),
    ]
    assert made["size"] == "96x48"  # the base model draws one person in 48 px
    job = endpoint.claim()
    assert (job.request.people, job.request.width) == (2, 96)
    again = post(client, people=made["people"], size="48x48")
    assert (again["people"], again["size"]) == (made["people"], "96x48")
    for form in ([("people[]", "eve"), ("people[]", "ada")], [("people", '["eve", "ada"]')]):
        files = [(name, (None, value)) for name, value in (*form, ("prompt", "a person nods"))]
        assert client.post("/v1/videos", files=files).json()["people"] == made["people"]
    assert post(client, model=f"{BASE}:ada")["people"] == post(client, lora=[{"name": "ada"}])["people"] == []
    assert client.get("/v1/limits").json()["max_people"] == 3


def test_strangers_keep_their_places(endpoint: Endpoint, client: httpx.Client) -> None:
    Run(endpoint.run).write(identity_uri("ada"), [Identity("ada", "team-a", [], class_word="woman")], Identity)
    ada = f"ada@{endpoint.ada.version}"
    prompt = "a {class_word} and a {class_word}"
    made = post(client, prompt=prompt, people=[None, "ada", None], lora={"name": "oil"}, require_verified=True)
    assert (made["people"], made["size"], made["prompt"]) == ([None, ada, None], "144x48", "a person and a woman")
    job = endpoint.claim()
    assert (job.request.people, job.request.strangers) == (1, (0, 2))
    assert [adapter.target.identity_id for adapter in job.adapters] == ["ada", "oil"]
    form = {"prompt": (None, "a"), "people": (None, '["ada", null]')}
    key = {"Idempotency-Key": "k"}
    assert client.post("/v1/videos", files=form, headers=key).json()["people"] == [ada, None]
    error_of(client.post("/v1/videos", json={"prompt": "a", "people": [None, "ada"]}, headers=key), 422)


@pytest.mark.parametrize(
    ("fields", "param", "message"),
    [
        ({"people": ["ada"]}, "people", "at least 2 entries; form data drops null"),
        ({"people": [None, None]}, "people", "name at least one person"),
        ({"people": ["ada", None, None, None]}, "people", "at most 3"),
        ({"people": ["ada", "eve", "oil", "bob"]}, "people", "at most 3"),
        ({"people": ["ada", "ada@latest"]}, "people", "name each person once"),
        ({"people": ["ada", "eve"], "model": f"{BASE}:oil"}, "people", f"leave out model, or make it {BASE}"),
        ({"people": ["ada", "eve"], "lora": {"scale": 0.5}}, "lora", "a scale without a name"),
        ({"people": ["ada", "eve"], "lora": {"name": "eve"}}, "lora", "eve is named twice"),
        ({"people": "ada,eve"}, "people", 'must be a list such as ["ada", "bruno"]'),
    ],
)
def test_invalid_people_are_rejected(
    endpoint: Endpoint, client: httpx.Client, fields: dict[str, Any], param: str, message: str
) -> None:
    error = error_of(client.post("/v1/videos", json={"prompt": "a", **fields}), 400)
    assert error["param"] == param
    assert message in error["message"]
    assert endpoint.jobs.open_work().queued == 0


def test_people_are_rejected_without_the_face_detector(
    endpoint: Endpoint, client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = locations.resolve

    def only_the_video_model(folder: str) -> Path:
        if folder != "world:video":
            raise BackboneError(f"no model folder {folder}", "fetch it")
        return resolve(folder)

    monkeypatch.setattr(locations, "resolve", only_the_video_model)
    response = client.post("/v1/videos", json={"prompt": "a", "people": ["ada", "eve"]})
    assert "the face detector is missing" in error_of(response, 400)["message"]
    assert post(client, model=f"{BASE}:ada")["status"] == "queued"


def test_people_need_access_and_deleting_one_deletes_the_video(
    endpoint: Endpoint, server: Server, client: httpx.Client
) -> None:
    message = [
        error_of(client.post("/v1/videos", json={"prompt": "a", "people": ["ada", name]}), 404)["message"]
        for name in ("bruno", "nobody")
    ]
    assert message[0].replace("bruno", "nobody") == message[1]
    endpoint.tenants.grant("team-b", "ada")
    with as_tenant(server, endpoint, "team-b") as guest:
        theirs = finished_job(endpoint, guest, people=["bruno", "ada"])
    actual = finished_job(endpoint, client, people=["ada", "eve"])
    assert client.delete("/v1/identities/ada").json()["videos"] == 2
    assert [storage.exists(endpoint.file(job)) for job in (theirs, actual)] == [False, False]


def test_prompts_name_the_people_in_turn(endpoint: Endpoint, client: httpx.Client) -> None:
    for name, word in (("ada", "woman"), ("eve", "old man")):
        Run(endpoint.run).write(identity_uri(name), [Identity(name, "team-a", [], class_word=word)], Identity)
    made = post(client, prompt="a {class_word} and a {class_word} talk", people=["ada", "eve"])
    assert made["prompt"] == "a woman and an old man talk"
    assert post(client, prompt="a {class_word} nods", people=["eve", "ada"])["prompt"] == "an old man nods"


def test_people_not_found_has_a_readable_message(endpoint: Endpoint, client: httpx.Client) -> None:
    made = post(client, people=["ada", "eve"])
    job = endpoint.claim()
    assert endpoint.jobs.leases.fail(job.id, job.fence, PEOPLE_NOT_FOUND)
    error = client.get(f"/v1/videos/{made['id']}").json()["error"]
    assert error["code"] == "people_not_found"
    assert "did not show as many people as were asked for" in error["message"]


def test_a_replica_that_would_blend_the_people_claims_no_such_video(store: JobStore, database: Database) -> None:
    """Run the previous version's claim statement, because its replicas may run beside newer ones in an upgrade."""
    call: dict[str, Any] = {"request_id": "r", "dedupe_key": "k", "dedupe_s": 0.0}
    video, _ = store.create("t", ADA, replace(RECORD, people=2), **call)
    values = {"status": IN_PROGRESS, "worker": "old", "lease_until": 2e3, "fence": 1, "further_fence": 1}
    with pytest.raises(sa.exc.IntegrityError), database.session() as connection:
        connection.execute(sa.update(jobs).where(jobs.c.id == video.id).values(values))
    assert store.get(video.id, None).status == QUEUED
    held = claim(store)
    assert held.request.people == 2
    assert store.leases.complete(held.id, held.fence, video_uri="v", video_sha256="0")
