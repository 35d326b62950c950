"""Both pages in a headless browser, with a reviewer's key and behind a stand-in for a sign-on proxy."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from magicid.adapters import _decisions
from tests.reviews import state_of, store_test_clips
from tests.serve.browser import browser, open_page, screenshot, sign_in
from tests.serve.endpoint import Server
from tests.serve.enrolment_bench import Bench
from tests.serve.sign_on import EXPIRED_RESPONSES, USER, USER_HEADER, SignOnProxy

__all__ = ["browser"]

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]

EXPIRED = "Your sign-on has expired"


@pytest.fixture
def bench(tmp_path):
    created = Bench(tmp_path, user_header=USER_HEADER, public_url="https://api.example.com")
    for adapter in (created.endpoint.ada, created.endpoint.bruno):
        store_test_clips(created.endpoint.run, adapter, [{}])
    return created


def wait_for_person(page, name):
    expect(page.get_by_role("heading", level=1, name=name)).to_be_visible()
    expect(page.get_by_role("button", name="Approve")).to_be_enabled()


def details_of(bench, adapter):
    decision = _decisions.read(bench.endpoint.run, adapter.identity_id).latest[adapter.version]
    return _decisions.read_details(bench.endpoint.run, adapter.identity_id, decision)


def test_the_pages_ask_for_no_key_that_the_proxy_adds(browser, bench):
    proxy = SignOnProxy(bench.endpoint.app, bench.endpoint.keys["team-a"])
    with Server(proxy) as server, open_page(browser, server.address) as page:
        page.locator("#prompt").fill("a person nods")
        expect(page.locator("#signed-on-user")).to_have_text(USER)
        expect(page.get_by_role("button", name="Sign out")).to_be_hidden()
        page.get_by_text("Code", exact=True).click()
        expect(page.locator("#curl")).to_contain_text("https://api.example.com/v1/videos")
        page.locator("#form [type=submit]").click()
        expect(page.locator("#stage")).to_be_visible()

        proxy.key = bench.endpoint.tenants.add("desk", reviewer=True)
        page.reload()  # A reviewer's key gets only the review page.
        wait_for_person(page, "ada")
        expect(page.get_by_role("link")).to_have_count(0)
        expect(page.locator("#reviewer")).to_be_hidden()
        page.keyboard.press("a")
        wait_for_person(page, "bruno")
        screenshot(page, "signed-on")
        assert details_of(bench, bench.endpoint.ada).reviewer == f"{USER} (reviewer:desk)"


def test_an_expired_sign_on_is_named_and_keeps_the_key_and_the_reason(browser, bench):
    proxy = SignOnProxy(bench.endpoint.app)
    with Server(proxy) as server, open_page(browser, server.address, quick_timers=True) as page:
        sign_in(page, bench.endpoint.tenants.add("desk", reviewer=True))
        wait_for_person(page, "ada")
        page.keyboard.press("ArrowRight")
        wait_for_person(page, "bruno")
        page.get_by_label("Reason").fill("lighter skin")
        for proxy.expired in EXPIRED_RESPONSES:
            with page.expect_request("**/decision"):
                page.get_by_role("button", name="Reject").click()
            expect(page.locator("#problem")).to_contain_text(EXPIRED)
        expect(page.get_by_role("link", name="Sign in again")).to_be_visible()
        screenshot(page, "expired")
        assert state_of(bench.endpoint.run, bench.endpoint.bruno) == "pending"

        page.reload()
        expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
        proxy.expired = None
        page.reload()
        wait_for_person(page, "bruno")
        expect(page.get_by_label("Reason")).to_have_value("lighter skin")
        page.get_by_role("button", name="Reject").click()
        expect(page.locator("#last")).to_contain_text("bruno is rejected")
        assert details_of(bench, bench.endpoint.bruno).reason == "lighter skin"


def test_clips_appear_after_a_sign_in_in_another_tab(browser, bench):
    proxy = SignOnProxy(bench.endpoint.app, bench.endpoint.keys["root"])
    with Server(proxy) as server, open_page(browser, server.address) as page:
        page.route("**/test-clips/*", lambda route: route.fulfill(status=401, json={}))
        page.get_by_role("link", name="Review").click()
        with page.expect_popup() as opened:
            page.get_by_role("link", name="Sign in again").click()
        expect(opened.value.get_by_role("heading")).to_have_text("You are signed in")
        opened.value.close()
        page.unroute("**/test-clips/*")
        wait_for_person(page, "ada")
        expect(page.locator("#expired")).to_be_hidden()


def test_an_expired_sign_on_is_named_during_uploads_which_can_be_repeated(browser, bench):
    bench.create(bench.a, photos=0)
    proxy = SignOnProxy(bench.endpoint.app, bench.endpoint.keys["team-a"])
    with Server(proxy) as server, open_page(browser, server.address, quick_timers=True) as page:
        page.get_by_role("link", name="People").click()
        page.locator("#identities .name", has_text="42").click()
        expect(page.locator("#drop")).to_be_visible()
        proxy.expired = "unauthorized"
        page.route("**/photos/*", lambda route: route.abort(), times=1)  # The proxy closes the connection.
        page.locator("#files").set_input_files({"name": "me.jpg", "mimeType": "image/jpeg", "buffer": b"photo"})
        expect(page.locator("#photos")).to_contain_text(EXPIRED)
        page.locator("#selfie-file").set_input_files({"name": "me.mp4", "mimeType": "video/mp4", "buffer": b"video"})
        expect(page.locator("#selfie-problem")).to_contain_text(EXPIRED)
        for proxy.expired in EXPIRED_RESPONSES:
            with page.expect_request("**/video"):
                page.get_by_role("button", name="Upload again").click()
            expect(page.locator("#selfie-problem")).to_contain_text(EXPIRED)

        proxy.expired = None
        page.get_by_role("button", name="Retry me.jpg").click()
        expect(page.locator("#photos")).to_contain_text("Accepted")
        expect(page.locator("#expired")).to_be_hidden()
