"""Behind a sign-on proxy, the user is recorded beside the key, and other sites cannot use the user's cookie."""

from __future__ import annotations

import pytest
from starlette.datastructures import Headers
from starlette.testclient import TestClient

from magicid.errors import RecipeError
from serve.api.sign_on import read_user
from serve.records.deletion.deferred_take_downs import Deferred, DeferredStore
from serve.records.deletion.sender import Sender
from serve.records.rejections import RejectionLog
from serve.settings import load
from tests.serve.calls import error_of
from tests.serve.endpoint import BASE
from tests.serve.enrolment_bench import Bench, ok
from tests.serve.sign_on import USER, USER_HEADER

APP = "https://app.example.com"
OTHER = "https://other.example.com"
COOKIE = {"Cookie": "_oauth2_proxy=session"}
SIGNED_ON = COOKIE | {USER_HEADER: USER}


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path, user_header=USER_HEADER, allowed_origins=APP)


def approve_ada(bench, headers):
    """Approve ada under a typed name, and return the recorded reviewer."""
    path = f"/v1/models/{BASE}:ada@{bench.endpoint.ada.version}/decision"
    review = ok(bench.root.put(path, json={"decision": "approved", "reviewer": "typed"}, headers=headers))
    return review["versions"][0]["reviewer"]


def test_the_user_replaces_a_typed_name_only_if_the_setting_names_the_header(bench, tmp_path):
    assert approve_ada(bench, SIGNED_ON) == f"{USER} (admin:root)"
    assert approve_ada(bench, {}) == "typed (admin:root)"
    assert approve_ada(Bench(tmp_path / "default"), SIGNED_ON) == "typed (admin:root)"


def test_every_audit_entry_of_a_request_names_the_user(bench):
    bench.root.headers.update(SIGNED_ON)
    approve_ada(bench, {})
    bench.create(bench.root)
    ok(bench.root.delete("/v1/identities/42/photos/0.jpg"))
    video = ok(bench.root.post("/v1/videos", json={"prompt": "a person nods", "user": "customer"}))["id"]
    job = bench.endpoint.claim()
    RejectionLog(bench.endpoint.database).record("clip", "x", tenant="root", request_id=job.request_id, subject=video)
    bench.endpoint.finish(job)
    ok(bench.root.delete(f"/v1/videos/{video}"))
    ok(bench.root.put("/v1/identities/bruno/block"))
    ok(bench.root.delete("/v1/identities/bruno"))

    entries = bench.endpoint.audit.read(tenant="root")
    assert {entry.action: entry.detail.get("signed_on_user") for entry in entries} == dict.fromkeys(
        [
            *("adapter.decide", "identity.create", "photo.delete", "video.create", "moderation.reject"),
            *("video.delete", "identity.block", "identity.take_down", "identity.delete"),
        ],
        USER,
    )
    assert bench.endpoint.audit.read(subject=video)[0].detail["user"] == "customer"


def test_a_deferred_deletion_keeps_its_user(bench):
    store = DeferredStore(bench.endpoint.database)
    request = Deferred(Sender("root", True, "req_1", USER), "ada")
    store.add(request)
    assert store.find("ada") == [request]


def test_the_header_grants_nothing(bench):
    assert TestClient(bench.endpoint.app).get("/v1/reviews", headers={USER_HEADER: "root"}).status_code == 401
    assert bench.a.get(f"/v1/models/{BASE}:bruno/test-clips", headers={USER_HEADER: "team-b"}).status_code == 404
    assert ok(bench.a.get("/v1/caller", headers={USER_HEADER: "root"}))["role"] == "tenant"


@pytest.mark.parametrize(
    ("values", "user"),
    [
        (["zoë@example.com".encode()], "zoë@example.com"),
        ([b"a\xff\x1b[2J"], r"a\xff\x1b[2J"),
        ([b"x" * 5000], "x" * 254),
        ([b"from the client", b"from the proxy"], "from the proxy"),
        ([b""], None),
    ],
    ids=["UTF-8", "controls", "long", "repeated", "empty"],
)
def test_the_user_is_one_printable_line(values, user):
    headers = Headers(raw=[(USER_HEADER.lower().encode(), value) for value in values])
    assert read_user(headers, load({"user_header": USER_HEADER})) == user


@pytest.mark.parametrize("header", ["X-Forwarded-Email:", "Authorization", "cookie", "X-Forwarded-Access-Token"])
def test_the_setting_names_a_header_without_secrets(header):
    with pytest.raises(RecipeError, match="user_header"):
        load({"user_header": header})


def test_another_site_cannot_use_the_cookie(bench):
    bench.create(bench.a)
    cross_site = {"Sec-Fetch-Site": "cross-site", "Origin": OTHER}
    for headers in (
        cross_site | SIGNED_ON,
        cross_site | COOKIE,  # The proxy names no user.
        cross_site | {USER_HEADER: USER},  # The proxy removes its cookie.
        {"Sec-Fetch-Site": "same-site", "Origin": APP} | SIGNED_ON,
        {"Origin": OTHER} | SIGNED_ON,  # Over plain HTTP, browsers send no Sec-Fetch-Site.
        {"Origin": "null"} | SIGNED_ON,
    ):
        responses = [
            bench.a.post("/v1/videos", files={"prompt": (None, "a person nods")}, headers=headers),
            bench.a.put("/v1/identities/42/photos/new.jpg", content="photo", headers=headers),
            bench.a.delete("/v1/identities/42", headers=headers),
        ]
        if USER_HEADER in headers:
            responses.append(bench.a.get("/v1/reviews", headers=headers))
        assert {error_of(response, 403)["code"] for response in responses} == {"cross_site_request"}, headers
    assert ok(bench.a.get("/v1/videos"))["data"] == []
    assert bench.a.get("/review", headers=cross_site | SIGNED_ON).status_code == 200  # A link to the page works.


def test_programs_the_page_and_cross_origin_clients_pass(bench):
    for headers in (
        {},
        SIGNED_ON,
        {"Sec-Fetch-Site": "same-origin", "Origin": "https://magicid.example.com"} | SIGNED_ON,
        {"Origin": "http://testserver"} | SIGNED_ON,
        {"Origin": "http://magicid.example.com", "X-Magicid-Page": "1"} | SIGNED_ON,  # The proxy has changed Host.
        {"Sec-Fetch-Site": "cross-site", "Origin": APP},
        {"Sec-Fetch-Site": "cross-site", "Origin": APP, "Cookie": "load-balancer=1"},
        {"Sec-Fetch-Site": "cross-site", "Origin": OTHER},  # A gateway handles CORS, and the page sends its own key.
    ):
        assert bench.a.post("/v1/videos", json={"prompt": "a person nods"}, headers=headers).status_code == 200, headers


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("site", ["same-site", "cross-site"])
def test_an_app_relays_a_video_with_its_own_cookie(bench, method, site):
    video = ok(bench.a.post("/v1/videos", json={"prompt": "a person nods"}))["id"]
    bench.endpoint.finish(bench.endpoint.claim())
    path = f"/v1/videos/{video}/content"
    relayed = {"Sec-Fetch-Site": site, "Cookie": "app_session=1"}  # A <video> or a link sends no Origin.
    assert bench.a.request(method, path, headers=relayed).status_code == 200
    assert bench.a.request(method, path, headers=relayed | {USER_HEADER: USER}).status_code == 403


def test_a_share_link_plays_on_another_site(bench):
    video = ok(bench.a.post("/v1/videos", json={"prompt": "a person nods"}))["id"]
    bench.endpoint.finish(bench.endpoint.claim())
    link = ok(bench.a.get(f"/v1/videos/{video}"))["content_url"]
    assert (
        TestClient(bench.endpoint.app).get(link, headers={"Sec-Fetch-Site": "cross-site"} | COOKIE).status_code == 200
    )
