"""Tests of the model routes: which models an API key sees, and their class words.

A model is the base model `BASE`, alone or with a person's LoRA adapter. A class word is the noun that stands for the
person in prompts. `client` has the key of team-a, which owns ada, and bruno belongs to team-b.
"""

from __future__ import annotations

import httpx

from magicid import adapters, storage
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from tests.serve.calls import as_tenant, error_of, post
from tests.serve.endpoint import BASE, Endpoint, Server


def test_models_list_only_what_the_key_may_use(endpoint: Endpoint, client: httpx.Client, server: Server) -> None:
    adapters.set_alias(endpoint.run, "ada", "prod", endpoint.ada.version)
    listed = client.get("/v1/models").json()
    assert listed["object"] == "list"
    assert [model["id"] for model in listed["data"]] == [BASE, f"{BASE}:ada"]
    ada = listed["data"][1]
    assert (ada["object"], ada["owned_by"], ada["identity"]) == ("model", "team-a", "ada")
    assert ada["versions"] == [endpoint.ada.version]
    assert ada["aliases"] == {"prod": {"version": endpoint.ada.version, "canary_version": None, "canary_share": 0.0}}
    with as_tenant(server, endpoint, "root") as admin:
        assert len(admin.get("/v1/models").json()["data"]) == 3


def test_forbidden_model_looks_like_a_missing_model(endpoint: Endpoint, client: httpx.Client) -> None:
    def rejection_message(name: str) -> str:
        error = error_of(client.post("/v1/videos", json={"prompt": "a", "model": name}), 404)
        assert (error["code"], error["param"]) == ("model_not_found", "model")
        return str(error["message"]).replace(name, "NAME")

    names = [f"{BASE}:bruno", f"{BASE}:nobody", "sora-2", "bruno", f"{BASE}:../bruno"]
    assert len({rejection_message(name) for name in names}) == 1
    for name in ("ada", "Face-World/Ada", f"{BASE}:adda"):
        assert f"did you mean {BASE}:ada? ".replace(name, "NAME") in rejection_message(name)
    assert "did you mean" not in rejection_message(f"{BASE}:ada@nope")
    assert f"did you mean {BASE}:ada@latest? " in rejection_message(f"{BASE}:adda@latest")
    assert f"did you mean {BASE}? " in rejection_message("faceworld")
    endpoint.tenants.grant("team-a", "bruno")
    assert post(client, model=f"{BASE}:bruno")["lora_version"] == endpoint.bruno.version


def test_class_word_is_listed_and_substituted(endpoint: Endpoint, client: httpx.Client) -> None:
    Run(endpoint.run).write(identity_uri("ada"), [Identity("ada", "team-a", [], class_word="old woman")], Identity)
    words = {model["id"]: model["class_word"] for model in client.get("/v1/models").json()["data"]}
    assert words == {BASE: "person", f"{BASE}:ada": "old woman"}
    prompt = "a {class_word} nods"
    assert post(client, model=f"{BASE}:ada", prompt=prompt)["prompt"] == "an old woman nods"
    assert post(client, prompt=prompt)["prompt"] == "a person nods"


def test_corrupt_identity_record_hides_no_model(endpoint: Endpoint, client: httpx.Client) -> None:
    storage.write_bytes(Run(endpoint.run).path(identity_uri("ada")), b"no table")
    words = {model["id"]: model["class_word"] for model in client.get("/v1/models").json()["data"]}
    assert words == {BASE: "person", f"{BASE}:ada": "person"}
    body = {"model": f"{BASE}:ada", "prompt": "a {class_word} nods"}
    assert error_of(client.post("/v1/videos", json=body), 503)["code"] == "unavailable"
