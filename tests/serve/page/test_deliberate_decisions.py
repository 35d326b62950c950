"""The pages decide only what the user means, on the right evidence, and say what is true about a delivered video."""

from __future__ import annotations

import numpy as np
import pytest
from playwright.sync_api import expect

from magicid.people.privacy import blocks
from tests.accessibility import assert_accessible
from tests.reviews import decide, require_approval, state_of, store_test_clips
from tests.serve.browser import BLOCK_AUTOPLAY, browser, open_page, screenshot, sign_in
from tests.serve.calls import post
from tests.serve.endpoint import BASE, Endpoint, Server, store_identity

__all__ = ["browser"]

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]

COUNT_SUBMISSIONS = "() => { window.submissions = 0; addEventListener('submit', () => window.submissions++, true); }"
CONTROL = 2  # The key's bit in the DevTools protocol.


@pytest.fixture
def endpoint(tmp_path):
    created = Endpoint(tmp_path, enrolment=True)
    store_identity(created.run, "ada", [np.full((96, 96, 3), shade, np.uint8) for shade in (90, 120, 150)])
    for adapter in (created.ada, created.bruno):
        store_test_clips(created.run, adapter)
    return created


def open_review(page, address, endpoint):
    page.goto(f"{address}#key={endpoint.keys['root']}")
    expect(page.get_by_role("button", name="Reject")).to_be_enabled()


def compose(page, order, text, key="Enter", modifiers=0):
    """Convert a word with an input method, and end that with a key. Safari sends the key after the composition."""
    tools = page.context.new_cdp_session(page)
    tools.send("Input.imeSetComposition", {"text": text, "selectionStart": len(text), "selectionEnd": len(text)})
    press = {"type": "keyDown", "key": key, "code": key, "windowsVirtualKeyCode": 229, "modifiers": modifiers}
    if order == "safari" and key == "Enter":
        press["text"] = "\r"  # Unless the page prevents it, the browser then submits the form.
    if order == "composing-only":  # Firefox has sent the key's ordinary code during a composition.
        press["windowsVirtualKeyCode"] = {"Enter": 13, "Escape": 27}[key]
    steps = [("Input.dispatchKeyEvent", press), ("Input.insertText", {"text": text})]
    for step in reversed(steps) if order == "safari" else steps:
        tools.send(*step)


@pytest.mark.parametrize("order", ["chromium", "safari", "composing-only"])
def test_an_input_methods_keys_leave_no_field_and_submit_no_form(browser, endpoint, server, order):
    with open_page(browser, server.address) as page:
        open_review(page, f"{server.address}/review", endpoint)
        expect(page.get_by_role("button", name="Approve")).to_be_enabled()
        page.evaluate(COUNT_SUBMISSIONS)
        page.get_by_label("Reason").click()
        for text, key in (("肌が", "Enter"), ("明るい", "Escape")):
            compose(page, order, text, key)
            expect(page.get_by_label("Reason")).to_be_focused(timeout=1000)
        expect(page.get_by_label("Reason")).to_have_value("肌が明るい")
        page.keyboard.press("Enter")  # The reviewer's own Enter still leaves the field.
        expect(page.get_by_label("Reason")).not_to_be_focused()
        page.dispatch_event("body", "keydown", {"key": "ち", "code": "KeyA", "keyCode": 229})

        page.evaluate("document.getElementById('name-dialog').showModal()")
        for key in ("Enter", "Escape"):
            compose(page, order, "山", key)
        assert page.get_by_label("Your name").evaluate("field => field === document.activeElement")
        assert (page.evaluate("submissions"), state_of(endpoint.run, endpoint.ada)) == (0, "pending")

        page.goto(f"{server.address}/#people")
        page.evaluate(COUNT_SUBMISSIONS)
        page.get_by_role("button", name="Add a person").click()
        page.get_by_label("Id", exact=True).fill("42")
        page.get_by_label("This person has agreed").check()
        page.get_by_label("Consent reference").click()
        compose(page, order, "同意書")
        page.get_by_role("link", name="Videos").click()
        page.get_by_label("Prompt", exact=True).fill("a person ")
        compose(page, order, "笑う", modifiers=CONTROL)
        assert page.evaluate("submissions") == 0
        page.keyboard.press("Control+Enter")
        assert page.evaluate("submissions") == 1


def test_blocked_autoplay_is_named_and_a_button_plays_and_pauses_the_clips(browser, endpoint, server):
    def paused():
        return page.eval_on_selector_all("#clips video", "videos => videos.map(video => video.paused)")

    with open_page(browser, server.address, is_phone=True) as page:
        page.add_init_script(BLOCK_AUTOPLAY)
        open_review(page, f"{server.address}/review", endpoint)
        expect(page.get_by_text("This browser has blocked autoplay")).to_be_visible()
        expect(page.locator(".missing:visible")).to_have_count(0)
        assert page.get_by_role("button", name="Approve").is_disabled()
        screenshot(page, "review-autoplay-blocked")
        page.get_by_role("button", name="Play clips").tap()
        assert paused() == [False] * 3
        expect(page.get_by_text("This browser has blocked autoplay")).to_be_hidden()
        page.get_by_role("button", name="Pause clips").tap()
        assert paused() == [True] * 3
        page.get_by_role("button", name="Approve").tap()
        expect(page.get_by_role("heading", name="bruno")).to_be_visible()
        expect(page.get_by_role("button", name="Approve")).to_be_enabled()
        assert paused() == [False] * 3


def test_the_review_says_that_a_training_photo_was_deleted(browser, endpoint, server, client):
    client.delete("/v1/identities/ada/photos/photo-1.png").raise_for_status()
    with open_page(browser, server.address) as page:
        open_review(page, f"{server.address}/review", endpoint)
        expect(page.locator("#photos-notice")).to_contain_text("1 of the 3 training photos is hidden")
        expect(page.locator("#photos img")).to_have_count(2)
        assert_accessible(page)
        page.locator("#photos").press("ArrowRight")  # With the keyboard's focus on the photos, this only scrolls.
        page.locator("#photos li").first.click()
        expect(page.get_by_role("heading", name="ada")).to_be_visible()
        page.keyboard.press("ArrowRight")
        expect(page.get_by_role("heading", name="bruno")).to_be_visible()
        expect(page.locator("#photos-notice")).to_be_hidden()


def test_a_review_does_not_hide_a_delivered_video_but_a_block_does(browser, endpoint, server, client):
    post(client, model=f"{BASE}:ada")
    endpoint.finish(endpoint.claim())
    with open_page(browser, server.address) as page:
        sign_in(page, endpoint.keys["team-a"])
        expect(page.get_by_role("button", name="Use again")).to_be_visible()
        page.get_by_role("link", name="Videos").click()
        for change in (lambda: require_approval(endpoint.run), lambda: decide(endpoint.run, endpoint.ada, "rejected")):
            change()
            message = client.get(f"/v1/models/{BASE}:ada").json()["unavailable_message"]
            page.reload()
            expect(page.locator("#unavailable-note")).to_have_text(f"The model of ada is unavailable. {message}")
            expect(page.locator("#player")).to_be_visible()
            expect(page.locator(".card img")).to_be_visible()
            expect(page.locator("#acts button")).to_have_text(["Download", "Delete"])
        screenshot(page, "video-of-rejected-version")
        page.get_by_role("link", name="People").click()
        page.locator("#identities button").click()
        expect(page.locator("#unenrolled-note")).to_have_text(message)

        blocks.block(endpoint.run, "ada", "a ticket")
        page.get_by_role("link", name="Videos").click()
        expect(page.locator("#screen")).to_contain_text("was blocked")
        expect(page.locator("#acts button")).to_have_text(["Delete"])
        expect(page.locator("#unavailable-note")).to_be_hidden()


def test_pages_with_a_trailing_slash_work_below_a_proxys_prefix(browser, endpoint):
    async def proxy(scope, receive, send):
        path = scope["path"].removeprefix("/tools/magicid") if scope["path"].startswith("/tools/magicid") else "/other"
        await endpoint.app({**scope, "path": path}, receive, send)

    with Server(proxy) as server, open_page(browser, server.address) as page:
        open_review(page, f"{server.address}/tools/magicid/review/", endpoint)
        for path in ("/docs/", "/docs//", "//"):
            page.goto(f"{server.address}/tools/magicid{path}")
            assert page.url == f"{server.address}/tools/magicid/{path.strip('/')}"
            assert page.evaluate("getComputedStyle(document.body).margin") == "0px"
