"""Tests of videos with several adapters: the request formats, the stored job and the response.

`client` has the key of team-a, which owns the LoRA adapters ada (a person) and oil (a style). team-b owns bruno, and
root is an admin. `BASE` names the video model without adapters.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import httpx
import pytest

from magicid import adapters, storage
from magicid.people.identities import Identity
from magicid.people.privacy import consent
from magicid.runs.directory import Run, identity_uri
from serve.records.tenants import ALL_TENANTS, TenantError
from tests.serve.calls import as_tenant, error_of, finished_job, post
from tests.serve.endpoint import BASE, Endpoint, Server, publish


@pytest.fixture
def endpoint(tmp_path: Path) -> Endpoint:
    created = Endpoint(tmp_path)
    publish(created.run, "oil", "team-a", value=3.0)
    return created


def newest(endpoint: Endpoint, name: str) -> str:
    return f"{name}@{adapters.list_versions(endpoint.run, name)[-1].version}"


BOTH = [{"name": "ada", "scale": 0.8}, {"name": "oil", "scale": 1.5}]


@pytest.mark.parametrize(
    "fields",
    [
        {"lora": BOTH},
        {"lora": BOTH, "model": BASE},
        {"lora": [{"scale": 0.8}, BOTH[1]], "model": f"{BASE}:ada"},
        {"lora": [BOTH[1], {"scale": 0.8}], "model": f"{BASE}:ada@latest"},
    ],
)
def test_person_and_style_are_stored_and_returned(
    endpoint: Endpoint, client: httpx.Client, fields: dict[str, Any]
) -> None:
    video = post(client, seed=7, **fields)
    ada = newest(endpoint, "ada")
    oil = newest(endpoint, "oil")
    assert video["lora"] == [{"name": ada, "scale": 0.8}, {"name": oil, "scale": 1.5}]
    assert (video["model"], f"ada@{video['lora_version']}", video["lora_scale"]) == (f"{BASE}:{ada}", ada, 0.8)
    assert client.get(f"/v1/videos/{video['id']}").json()["lora"] == video["lora"]
    assert client.get("/v1/videos").json()["data"][0]["lora"] == video["lora"]
    (entry,) = endpoint.audit.read(subject=video["id"])
    assert (entry.detail["model"], entry.detail["consent"]) == (f"{BASE}:{ada}", "s3://forms/ada")
    audited = {"model": f"{BASE}:{oil}", "owner": "team-a", "consent": "s3://forms/oil"}
    assert entry.detail["further"] == [audited]
    job = endpoint.claim()
    assert [(adapter.target.identity_id, adapter.scale) for adapter in job.adapters] == [("ada", 0.8), ("oil", 1.5)]
    assert [storage.exists(f"{adapter.target.location}/manifest.json") for adapter in job.adapters] == [True, True]

    repeated = post(client, seed=7, lora=video["lora"])
    assert {**repeated, "id": 0, "created_at": 0} == {**video, "id": 0, "created_at": 0}


def test_single_adapter_formats_are_accepted(endpoint: Endpoint, client: httpx.Client) -> None:
    ada = newest(endpoint, "ada")
    oil = newest(endpoint, "oil")
    cases: list[tuple[dict[str, Any], list[tuple[str, float]]]] = [
        ({}, []),
        ({"lora": []}, []),
        ({"model": f"{BASE}:ada"}, [(ada, 1.0)]),
        ({"lora": {"name": "ada"}}, [(ada, 1.0)]),
        ({"lora": {"scale": 0.5}, "model": f"{BASE}:ada"}, [(ada, 0.5)]),
        ({"lora": [{"name": "ada", "scale": 0.5}]}, [(ada, 0.5)]),
        ({"lora": {"name": "oil", "scale": 0.5}, "model": f"{BASE}:ada"}, [(ada, 1.0), (oil, 0.5)]),
    ]
    for fields, expected in cases:
        assert [(adapter["name"], adapter["scale"]) for adapter in post(client, **fields)["lora"]] == expected


def test_multipart_accepts_a_json_list_or_the_openai_client_format(endpoint: Endpoint, client: httpx.Client) -> None:
    def send(*fields: tuple[str, str]) -> httpx.Response:
        return client.post("/v1/videos", files=[(name, (None, value)) for name, value in (("prompt", "a"), *fields)])

    expected = [{"name": newest(endpoint, "ada"), "scale": 0.8}, {"name": newest(endpoint, "oil"), "scale": 1.5}]
    columns = [("lora[][name]", "ada"), ("lora[][name]", "oil"), ("lora[][scale]", "0.8"), ("lora[][scale]", "1.5")]
    assert send(("lora", json.dumps(BOTH))).json()["lora"] == expected
    assert send(*columns).json()["lora"] == expected
    for unclear in (columns[:3], [*columns, ("lora", "{}")], [*columns, ("lora[name]", "ada")]):
        error = error_of(send(*unclear), 400)
        assert error["param"] == "lora"
        assert "the same fields" in error["message"]


@pytest.mark.parametrize(
    ("fields", "param", "message"),
    [
        ({"lora": [BOTH[0], BOTH[0]]}, "lora", "ada is named twice"),
        ({"lora": BOTH[0], "model": f"{BASE}:ada"}, "lora", "ada is named twice"),
        ({"lora": [{"scale": 1}, {"scale": 1}], "model": f"{BASE}:ada"}, "lora", "a scale without a name"),
        ({"lora": [{"scale": 1}, BOTH[0]]}, "lora", "a scale without a name"),
        ({"lora": [BOTH[0]] * 5}, "lora", "at most 4 adapters on one video"),
        ({"lora": [BOTH[0]] * 4, "model": f"{BASE}:oil"}, "lora", "at most 4 adapters on one video"),
        ({"lora": [BOTH[0], {"name": "oil", "scale": 3}]}, "lora.1.scale", "less than or equal to 2"),
        ({"lora": [BOTH[0], {"name": "../oil"}]}, "lora.1", "not a path"),
        ({"lora": [BOTH[0], "oil"]}, "lora.1", "must be an object"),
        ({"lora": 7}, "lora", "must be an object"),
    ],
)
def test_invalid_lora_is_rejected_with_the_field_name(
    endpoint: Endpoint, client: httpx.Client, fields: dict[str, Any], param: str, message: str
) -> None:
    error = error_of(client.post("/v1/videos", json={"prompt": "a", **fields}), 400)
    assert error["param"] == param
    assert message in error["message"]
    assert endpoint.jobs.open_work().queued == 0


@pytest.mark.parametrize(
    ("prompt", "fields", "used"),
    [
        ("a person nods <lora:oil:0.7>", {"model": f"{BASE}:ada"}, [("ada", 1.0), ("oil", 0.7)]),
        ("<lora:ada:0.8>, <LORA:oil>, a person nods", {}, [("ada", 0.8), ("oil", 1.0)]),
        ("a person <lora:ada:0.8> nods", {"model": f"{BASE}:ada@latest"}, [("ada", 0.8)]),
        ("a person nods<lora:oil:2>", {"lora": [BOTH[0]]}, [("ada", 0.8), ("oil", 2.0)]),
        ("a person <lora:oil:0.7>nods", {"model": f"{BASE}:ada"}, [("ada", 1.0), ("oil", 0.7)]),
        ("a person <lora:ada:0.8><lora:oil>nods", {}, [("ada", 0.8), ("oil", 1.0)]),
    ],
)
def test_prompt_tag_becomes_an_adapter_and_leaves_the_text(
    endpoint: Endpoint, client: httpx.Client, prompt: str, fields: dict[str, Any], used: list[tuple[str, float]]
) -> None:
    video = post(client, prompt=prompt, **fields)
    assert video["prompt"] == endpoint.claim().request.prompt == "a person nods"
    assert [(lora["name"].partition("@")[0], lora["scale"]) for lora in video["lora"]] == used
    tokens = [client.post("/v1/prompts/length", json={"prompt": text}).json() for text in (prompt, "a person nods")]
    assert tokens[0] == tokens[1]


@pytest.mark.parametrize(
    ("prompt", "param", "message"),
    [
        (
            "a <lora:oill:0.8>",
            "prompt",
            f"<lora:oill>: the model '{BASE}:oill' does not exist or this key may not use it",
        ),
        ("a <lora:oill:0.8>", "prompt", f"did you mean {BASE}:oil?"),
        ("a <lora:bruno>", "prompt", "does not exist or this key may not use it"),
        ("a <lora:oil:3>", "prompt", "<lora:oil>: Input should be less than or equal to 2"),
        ("a <lora:oil:much>", "prompt", "<lora:oil>: Input should be a valid number"),
        ("a <lora:oil:1:1>", "prompt", "<lora:oil>: Input should be a valid number"),
        ("a <lora:../oil.safetensors:1>", "prompt", "not a path"),
        ("<lora:oil:1>", "prompt", "must contain text besides <lora:...>"),
        ("a <lora:oil> <lora:oil>", "lora", "oil is named twice"),
        ("a" + "<lora:oil>" * 5, "lora", "at most 4 adapters on one video"),
        ("a" + "<lora:unknown>" * 200, "lora", "at most 4 adapters on one video"),  # No tag is looked up.
    ],
)
def test_invalid_prompt_tag_is_rejected_with_its_name(
    endpoint: Endpoint, client: httpx.Client, prompt: str, param: str, message: str
) -> None:
    error = error_of(client.post("/v1/videos", json={"prompt": prompt}), 400)
    assert error["param"] == param
    assert message in error["message"]
    assert endpoint.jobs.open_work().queued == 0


def test_another_tenants_style_looks_like_a_missing_style(endpoint: Endpoint, client: httpx.Client) -> None:
    def rejection_message(name: str) -> str:
        error = error_of(client.post("/v1/videos", json={"prompt": "a", "lora": [BOTH[0], {"name": name}]}), 404)
        assert (error["code"], error["param"]) == ("model_not_found", "model")
        return str(error["message"]).replace(name, "NAME")

    assert rejection_message("bruno") == rejection_message("nobody")
    endpoint.tenants.grant("team-a", "bruno")
    assert len(post(client, lora=[BOTH[0], {"name": "bruno"}])["lora"]) == 2


def test_shared_style_is_usable_by_all_and_deletable_only_by_admins(
    endpoint: Endpoint, server: Server, client: httpx.Client
) -> None:
    publish(endpoint.run, "ink", ALL_TENANTS, value=5.0)
    with as_tenant(server, endpoint, "team-b") as other:
        for tenant, person in ((client, "ada"), (other, "bruno")):
            assert f"{BASE}:ink" in [model["id"] for model in tenant.get("/v1/models").json()["data"]]
            finished_job(endpoint, tenant, lora=[{"name": person}, {"name": "ink"}])
            assert error_of(tenant.delete("/v1/identities/ink"), 403)["code"] == "not_the_owner"
    with as_tenant(server, endpoint, "root") as admin:
        assert admin.delete("/v1/identities/ink").json()["videos"] == 2
    with pytest.raises(TenantError, match="cannot be a tenant's name"):
        endpoint.tenants.add(ALL_TENANTS)


def test_versions_and_aliases_resolve_for_each_adapter(endpoint: Endpoint, client: httpx.Client) -> None:
    old = newest(endpoint, "oil")
    new = publish(endpoint.run, "oil", "team-a", value=4.0).version

    def resolved(name: str) -> str:
        return str(post(client, lora=[BOTH[0], {"name": name}])["lora"][1]["name"])

    adapters.set_alias(endpoint.run, "oil", "prod", old.partition("@")[2])
    assert (resolved("oil"), resolved("oil@latest"), resolved(f"oil@{new}")) == (old, f"oil@{new}", f"oil@{new}")
    adapters.set_alias(endpoint.run, "oil", "prod", old.partition("@")[2], canary_version=new, canary_share=1.0)
    assert resolved("oil@prod") == f"oil@{new}"
    adapters.delete(endpoint.run, "oil")
    assert error_of(client.post("/v1/videos", json={"prompt": "a", "lora": BOTH}), 404)["code"] == "model_not_found"


def test_class_word_comes_from_the_person_even_after_a_style(endpoint: Endpoint, client: httpx.Client) -> None:
    Run(endpoint.run).write(identity_uri("ada"), [Identity("ada", "team-a", [], class_word="old woman")], Identity)
    assert post(client, prompt="a {class_word} nods", lora=BOTH[::-1])["prompt"] == "an old woman nods"


def test_idempotency_key_cannot_be_reused_with_other_adapters(endpoint: Endpoint, client: httpx.Client) -> None:
    def send(*loras: dict[str, Any]) -> httpx.Response:
        body = {"prompt": "a", "lora": list(loras)}
        return client.post("/v1/videos", json=body, headers={"Idempotency-Key": "k"})

    first = send(*BOTH).json()
    assert send(*BOTH).json()["id"] == first["id"]
    for others in ([BOTH[0]], [BOTH[0], {"name": "oil", "scale": 1.4}], BOTH[::-1]):
        assert error_of(send(*others), 422)["code"] == "idempotency_key_reused"


@pytest.mark.parametrize("order", [1, -1])
def test_deleting_a_person_deletes_videos_with_several_adapters(
    endpoint: Endpoint, server: Server, client: httpx.Client, order: int
) -> None:
    endpoint.tenants.grant("team-b", "ada")
    with as_tenant(server, endpoint, "team-b") as guest:
        guest_job = finished_job(endpoint, guest, lora=[{"name": "bruno"}, {"name": "ada"}][::order])
    owner_job = finished_job(endpoint, client, lora=BOTH[::order])
    style = finished_job(endpoint, client, lora=BOTH[1])
    assert client.delete("/v1/identities/ada").json()["videos"] == 2
    assert [storage.exists(endpoint.file(job)) for job in (guest_job, owner_job, style)] == [False, False, True]
    assert [video["id"] for video in client.get("/v1/videos").json()["data"]] == [style.id]


@pytest.mark.parametrize("withdrawing", ["ada", "chidi"])
def test_a_video_cannot_be_downloaded_after_either_person_withdraws(tmp_path, withdrawing):
    endpoint = Endpoint(tmp_path)
    publish(endpoint.run, "chidi", "team-a")
    with Server(endpoint.app) as server, as_tenant(server, endpoint, "team-a") as client:
        job = finished_job(endpoint, client, lora=[{"name": "ada"}, {"name": "chidi"}])
        assert client.get(f"/v1/videos/{job.id}/content").status_code == 200
        consent.withdraw(endpoint.run, withdrawing)
        assert client.get(f"/v1/videos/{job.id}/content").status_code == 403
