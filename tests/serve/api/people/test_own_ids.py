"""A tenant's own id for an enrolled person works wherever the generated id does.

A tenant chooses an id when it enrols a person, and the server generates a globally unique one (`bench.identity`).
`bench.a`, `bench.b` and `bench.root` are the clients of team-a, team-b and an admin. team-a also owns ada, whose
adapter was published under that name without an enrolment.
"""

from __future__ import annotations

import pytest

from tests.serve.endpoint import BASE, publish
from tests.serve.enrolment_bench import CONSENT, Bench, ok


@pytest.fixture
def bench(tmp_path):
    """team-a has enrolled and trained a person as `Chidi`."""
    bench = Bench(tmp_path)
    bench.identity = bench.enrol(bench.a, "Chidi")
    bench.version = bench.finish(bench.identity)
    return bench


def create(client, **fields):
    return client.post("/v1/videos", json={"prompt": "a person nods", **fields})


def adapters(bench, response):
    job = bench.endpoint.jobs.get(ok(response)["id"], None)
    return [(adapter.target.identity_id, adapter.scale) for adapter in job.adapters]


def test_an_own_id_selects_the_person_in_every_field_of_a_video(bench):
    chidi = (bench.identity, 1.0)
    weakened = (bench.identity, 0.5)
    ada = ("ada", 1.0)
    requests = [
        ({"model": f"{BASE}:chidi"}, [chidi]),
        ({"model": f"{BASE}:CHIDI@{bench.version}"}, [chidi]),
        ({"model": f"{BASE}:chidi@latest"}, [chidi]),
        ({"people": ["ada", f"chidi@{bench.version}"]}, [ada, chidi]),
        ({"model": f"{BASE}:ada", "lora": {"name": "chidi", "scale": 0.5}}, [ada, weakened]),
        ({"prompt": "a person nods <lora:chidi:0.5>"}, [weakened]),
        ({"model": f"{BASE}:chidi", "prompt": f"a person nods <lora:{bench.identity}:0.5>"}, [weakened]),
        ({"model": f"{BASE}:{bench.identity}", "prompt": "a person nods <lora:chidi:0.5>"}, [weakened]),
    ]
    for fields, expected in requests:
        assert adapters(bench, create(bench.a, **fields)) == expected, fields
    assert create(bench.a, people=["chidi", bench.identity]).status_code == 400
    ok(create(bench.a, model=f"{BASE}:ada"))
    assert ok(bench.a.post("/v1/videos/cancel", json={"identity": "chidi"}))["cancelled"] == len(requests)
    assert ok(bench.a.get(f"/v1/models/{BASE}:chidi"))["identity"] == bench.identity


def test_an_own_id_means_nothing_to_other_keys(bench):
    bench.endpoint.tenants.grant("team-b", bench.identity)
    for client in (bench.b, bench.root):
        assert create(client, model=f"{BASE}:chidi").json()["error"]["code"] == "model_not_found"
    other = bench.enrol(bench.b, "chidi")
    bench.finish(other)
    assert adapters(bench, create(bench.b, model=f"{BASE}:chidi")) == [(other, 1.0)]
    assert adapters(bench, create(bench.a, model=f"{BASE}:chidi")) == [(bench.identity, 1.0)]


def test_a_published_name_that_the_key_may_use_keeps_its_meaning(bench):
    publish(bench.endpoint.run, "chidi", "team-b")
    assert adapters(bench, create(bench.a, model=f"{BASE}:chidi")) == [(bench.identity, 1.0)]
    bench.endpoint.tenants.grant("team-a", "chidi")
    assert adapters(bench, create(bench.a, model=f"{BASE}:chidi")) == [("chidi", 1.0)]
    assert create(bench.a, model=f"{BASE}:chidi@{bench.version}x").status_code == 404
    assert bench.get("chidi")["identity"] == bench.identity
    assert adapters(bench, create(bench.a, model=bench.get("chidi")["model"])) == [(bench.identity, 1.0)]
    assert bench.a.post("/v1/identities", json={"id": "ada", **CONSENT}).json()["error"]["code"] == "identity_exists"


def test_the_error_says_why_an_own_id_selects_no_version(bench):
    bench.create(bench.a, "dana", photos=0)
    messages = {
        f"{BASE}:dana": "your identity 'dana' has no trained version to serve",
        f"{BASE}:chidi@old": "your identity 'chidi' has no version or alias 'old'",
        "chidi": "the model 'chidi' does not exist",
    }
    for model, message in messages.items():
        response = bench.a.get(f"/v1/models/{model}")
        assert response.status_code == 404
        assert message in response.json()["error"]["message"]


def test_an_own_id_does_not_evade_a_withdrawal(bench):
    ok(bench.a.put("/v1/identities/chidi/consent", json={"consent_status": "withdrawn"}))
    assert create(bench.a, model=f"{BASE}:chidi").json()["error"]["code"] == "not_consented"
