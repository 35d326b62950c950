"""The owner of an enrolled person sees the sample images (stills) that are generated during their fine-tuning.

`bench.a` enrols the person as "42", `bench.b` is another tenant, and `bench.root` is an admin. A still's likeness is
its face similarity to the photos. test_isolation.py covers other tenants.
"""

from __future__ import annotations

import io

import pytest
from PIL import Image

from magicid.adapters import provenance
from tests.serve.calls import error_of
from tests.serve.enrolment_bench import Bench, ok

BLACK = Image.new("RGB", (96, 96))
STILLS = "/v1/identities/42/stills"


@pytest.mark.parametrize("visible_label", [False, True])
def test_stills_are_listed_and_marked_as_generated(tmp_path, visible_label):
    bench = Bench(tmp_path, visible_label=visible_label)
    identity = bench.enrol(bench.a)
    assert ok(bench.a.get(STILLS))["data"] == []
    bench.store_still(identity, 20, BLACK, None)
    bench.store_still(identity, 40, BLACK, 0.4)
    listed = ok(bench.a.get(STILLS))["data"]
    assert [(still["step"], still["likeness"]) for still in listed] == [(20, None), (40, 0.4)]
    url = listed[1]["url"]
    data = bench.a.get(url).content
    assert provenance.read(data).ai_generated
    assert bool(Image.open(io.BytesIO(data)).getbbox()) == visible_label
    assert [client.get(url).status_code for client in (bench.root, bench.b)] == [200, 404]
    assert error_of(bench.a.get(f"{STILLS}/scores.json"), 404)["code"] == "photo_not_found"
    ok(bench.a.put("/v1/identities/42/consent", json={"consent_status": "withdrawn"}))
    assert {error_of(bench.a.get(path), 403)["code"] for path in (STILLS, url)} == {"not_consented"}
