"""The review page and the API reference in a headless browser.

On the review page, the admin root approves (key a) or rejects (r) a person's adapter after watching its evaluation
clips, or undoes that (u). ada and bruno each start with one pending version and three clips.
"""

from __future__ import annotations

import numpy as np
import pytest
from playwright.sync_api import expect

from magicid import recipe, storage
from magicid.adapters import _decisions
from magicid.adapters.versions import PUSHED_NAME
from magicid.people.privacy import permission
from tests.reviews import decide, require_approval, state_of, store_test_clips
from tests.serve.browser import browser, open_page, screenshot, sign_in
from tests.serve.endpoint import BASE, Endpoint, publish, store_identity

__all__ = ["browser"]

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]

TWO_FACES = [[[0.1, 0.2, 0.3, 0.45]], [[], [0.7, 0.2, 0.9, 0.45]]]  # The second one appears after the person has left.
ARE_PLAYING = "videos => videos.length === 3 && videos.every(video => video.currentTime > 0 && !video.paused)"


@pytest.fixture
def endpoint(tmp_path):
    created = Endpoint(tmp_path, enrolment=True)
    require_approval(created.run)
    store_identity(created.run, "ada", [np.full((96, 96, 3), 120, np.uint8)] * 2)
    store_test_clips(created.run, created.ada, [{}, {"face_sim": 0.1}, {"face_boxes": TWO_FACES}])
    store_test_clips(created.run, created.bruno)
    return created


def open_review(page, server, endpoint):
    page.goto(f"{server.address}/review#key={endpoint.keys['root']}")


def wait_for_person(page, name):
    expect(page.get_by_role("heading", level=1, name=name)).to_be_visible()
    expect(page.get_by_role("button", name="Approve")).to_be_enabled()


def test_both_pages_name_the_mode_of_fast_test_clips(browser, endpoint, server):
    fast = recipe.load(BASE, {"fast.lora": "lora", "evaluation.quality": "fast"})
    storage.write_bytes(storage.join(endpoint.run, "recipe.toml"), fast.to_toml().encode())
    decide(endpoint.run, endpoint.ada, "approved")
    with open_page(browser, server.address) as page:
        sign_in(page, endpoint.keys["root"])
        page.get_by_role("radio", name="ada").check()
        expect(page.locator("#verdict-state")).to_have_text("Ready (fast mode)")
        screenshot(page, "fast-verdict")
        page.get_by_role("link", name="People").click()
        page.locator("#identities").get_by_text("Ready (fast mode)").click()
        expect(page.locator("#unenrolled-verdict")).to_contain_text("2 of its 3 test clips in fast mode were verified")
        screenshot(page, "fast-people")
        page.get_by_role("link", name="Review", exact=True).first.click()
        wait_for_person(page, "bruno")
        expect(page.get_by_text("Clips in fast mode")).to_be_visible()
        screenshot(page, "fast-review")


def test_one_key_decides_and_moves_on_and_one_undoes_that(browser, endpoint, server):
    with open_page(browser, server.address) as page:
        sign_in(page, endpoint.keys["root"])
        page.get_by_role("link", name="Review").click()
        wait_for_person(page, "ada")
        page.wait_for_function(f"({ARE_PLAYING})([...document.querySelectorAll('#clips video')])")
        expect(page.locator("#photos img")).to_have_count(2)
        expect(page.locator("#clips li").first).to_contain_text("The face is not verified as the person.")
        expect(page.locator("#clips li").last).to_contain_text("a person <b>nods</b> 0")
        expect(page.locator("#left")).to_have_text("2 of 2 left")
        expect(page.get_by_text("Clips in fast mode")).to_be_hidden()
        screenshot(page, "review")

        # Only the second clip has face positions. Its face has a fifth of the frame's width.
        whole, cropped, _ = page.locator("#clips video").all()
        assert whole.bounding_box() == page.locator("#clips .tile").first.bounding_box()
        assert cropped.bounding_box()["width"] / 5 >= 120
        expect(page.get_by_role("img", name="Another face")).to_be_in_viewport()
        page.keyboard.press("w")
        assert cropped.bounding_box() == page.locator("#clips .tile").nth(1).bounding_box()

        storage.write_json(storage.join(endpoint.ada.location, PUSHED_NAME), ["hf://team/ada"])
        page.keyboard.press("r")
        wait_for_person(page, "bruno")
        expect(page.locator("#last")).to_contain_text("Copies of this version remain at hf://team/ada.")
        page.keyboard.press("u")
        wait_for_person(page, "ada")
        assert state_of(endpoint.run, endpoint.ada) == "pending"
        page.keyboard.press("a")
        wait_for_person(page, "bruno")
        expect(page.locator("#left")).to_have_text("1 of 2 left")
        page.get_by_label("Reason").press_sequentially("paler area\n")  # Typing a, r and u decides nothing.
        page.keyboard.press("r")
        expect(page.locator("#left")).to_have_text("0 of 2 left")
        assert [state_of(endpoint.run, each) for each in (endpoint.ada, endpoint.bruno)] == ["approved", "rejected"]

        page.get_by_label("Decision").select_option("rejected")
        expect(page.locator("#about")).to_contain_text("paler area")
        page.get_by_label("Search people").fill("nobody")
        expect(page.get_by_text("Nobody matches these filters.")).to_be_visible()


@pytest.mark.parametrize("key", ["a", "r"])
def test_the_page_replaces_no_decision_that_it_has_not_shown(browser, endpoint, server, key):
    with open_page(browser, server.address) as page:
        open_review(page, server, endpoint)
        wait_for_person(page, "ada")
        page.get_by_label("Test clips", exact=True).first.press("r")  # A letter in a list only chooses an entry.
        page.keyboard.press("Escape")
        decide(endpoint.run, endpoint.ada, "rejected")
        page.keyboard.press(key)
        expect(page.locator("#problem")).to_contain_text("Another reviewer has changed this version to rejected")
        expect(page.locator("#decision")).to_have_text("Rejected")
        expect(page.locator("#about")).to_contain_text("Rejected by operator")
        wait_for_person(page, "ada")
        expect(page.get_by_role("button", name="Undo")).to_be_disabled()
        assert (state_of(endpoint.run, endpoint.ada), endpoint.audit.read(subject="ada")) == ("rejected", [])


def test_a_rejection_wins_and_no_undo_removes_a_later_decision(browser, endpoint, server):
    with open_page(browser, server.address) as page:
        open_review(page, server, endpoint)
        wait_for_person(page, "ada")
        decide(endpoint.run, endpoint.ada, "approved")
        page.keyboard.press("r")
        expect(page.locator("#about")).to_contain_text("Rejected by admin:root, just now · Approved by operator")
        page.keyboard.press("ArrowRight")
        wait_for_person(page, "bruno")
        page.keyboard.press("r")
        expect(page.get_by_text("You have reached the end")).to_be_visible()
        decide(endpoint.run, endpoint.bruno, "rejected")
        page.keyboard.press("u")
        wait_for_person(page, "bruno")
        expect(page.locator("#about")).to_contain_text("Rejected by operator")
        assert [state_of(endpoint.run, each) for each in (endpoint.ada, endpoint.bruno)] == ["rejected"] * 2


def test_a_double_click_decides_once_and_the_keys_work_after_a_click(browser, endpoint, server):
    with open_page(browser, server.address) as page:
        open_review(page, server, endpoint)
        wait_for_person(page, "ada")
        page.hover("#approve")
        for count in (1, 2):
            page.mouse.down(click_count=count)
            page.mouse.up(click_count=count)
            wait_for_person(page, "bruno")
        for button, name in (("#previous", "ada"), ("#next", "bruno")):
            page.click(button)
            wait_for_person(page, name)
        page.keyboard.press("Space")
        assert page.eval_on_selector_all("#clips video", "videos => videos.map(video => video.paused)") == [True] * 3
        assert state_of(endpoint.run, endpoint.bruno) == "pending"
        page.dispatch_event("body", "keydown", {"key": "ф", "code": "KeyA"})
        expect(page.locator("#last")).to_have_text(f"bruno is approved. Videos use {endpoint.bruno.version}.")


def test_reviewers_who_share_a_key_get_different_people_and_give_their_names(browser, endpoint, server):
    with open_page(browser, server.address) as first, open_page(browser, server.address) as second:
        for page, name in ((first, "ada"), (second, "bruno")):
            open_review(page, server, endpoint)
            wait_for_person(page, name)
        second.keyboard.press("a")
        second.get_by_label("Your name").press_sequentially("rear desk\n")
        expect(second.get_by_text("Other reviewers have the remaining people open")).to_be_visible()
        (decision,) = _decisions.read(endpoint.run, "bruno").history[endpoint.bruno.version]
        assert _decisions.read_details(endpoint.run, "bruno", decision).reviewer == "rear desk (admin:root)"

        first.goto(server.address)  # Leaving the page releases ada.
        for _ in range(300):
            if storage.list_names(storage.join(endpoint.run, "reservations")):
                first.wait_for_timeout(100)
        second.keyboard.press("ArrowRight")
        wait_for_person(second, "ada")


def test_a_clip_that_cannot_play_is_named_and_needs_a_confirmation_for_each_person(browser, endpoint, server):
    with open_page(browser, server.address) as page:
        page.route("**/test-clips/*0000", lambda route: route.fulfill(body=b"no video", content_type="video/mp4"))
        open_review(page, server, endpoint)
        for name, number in (("ada", 3), ("bruno", 1)):
            expect(page.locator("#unseen")).to_contain_text(f"Clip {number} cannot be shown.")
            expect(page.locator("#clips .missing:visible")).to_have_count(1)
            expect(page.get_by_role("button", name="Reject")).to_be_enabled()
            expect(page.get_by_role("button", name="Approve")).to_be_disabled()
            screenshot(page, "review-unplayable")
            page.get_by_label("Allow approval anyway").check()
            page.keyboard.press("a")
            expect(page.locator("#last")).to_contain_text(f"{name} is approved.")


def test_nobody_approves_clips_that_have_not_arrived(browser, endpoint, server):
    with open_page(browser, server.address, is_phone=True) as page:
        held = []
        page.route("**/test-clips/*", lambda route: held.append(route))
        open_review(page, server, endpoint)
        expect(page.locator("#clips li")).to_have_count(3)
        assert "key" not in page.url
        page.keyboard.press("a")
        expect(page.get_by_role("button", name="Approve")).to_be_disabled()
        while len(held) < 3:
            page.wait_for_timeout(20)
        for route in held:
            route.fulfill(status=429, headers={"Retry-After": "0.1"})
        page.unroute("**/test-clips/*")
        wait_for_person(page, "ada")
        assert state_of(endpoint.run, endpoint.ada) == "pending"
        assert page.evaluate("document.documentElement.scrollWidth") <= page.viewport_size["width"]
        page.get_by_role("button", name="Approve").tap()
        wait_for_person(page, "bruno")


def test_an_admin_finds_blocks_and_deletes_a_batchs_person_in_the_people_view(browser, endpoint, server):
    for number in range(8):
        decide(endpoint.run, publish(endpoint.run, f"person-{number}", "team-a"), "approved")
    with open_page(browser, server.address, quick_timers=True) as page:
        page.on("dialog", lambda dialog: dialog.accept())
        sign_in(page, endpoint.keys["root"])
        page.get_by_role("link", name="People").click()
        page.get_by_label("Filter the list").select_option("not_approved")
        expect(page.locator("#identities .name")).to_have_text(["ada", "bruno"])
        page.get_by_label("Filter the list").select_option("")
        page.get_by_label("Search the list").fill("BRU")
        expect(page.locator("#identities .name")).to_have_text(["bruno"])
        page.locator("#identities button").click()
        expect(page.locator("#unenrolled-state")).to_have_text("Awaits approval")
        screenshot(page, "people-awaiting-approval")

        page.get_by_role("button", name="Block this person").click()
        expect(page.locator("#unenrolled-state")).to_have_text("Blocked")
        page.get_by_role("button", name="Lift the block").click()
        expect(page.locator("#unenrolled-state")).to_have_text("Awaits approval")
        page.get_by_role("button", name="Delete this person").click()
        expect(page.locator("#deletion-note")).to_have_text("bruno was deleted.")
        expect(page.locator("#identities .name")).to_have_count(0)
        assert permission.is_deleted(endpoint.run, "bruno")


def test_the_api_link_opens_a_readable_reference(browser, server):
    with open_page(browser, server.address) as page:
        page.goto(f"{server.address}/{page.get_by_role('link', name='API', exact=True).get_attribute('href')}")
        page.get_by_role("navigation").get_by_role("link", name="GET /v1/reviews", exact=True).click()
        expect(page.get_by_role("heading", name="GET /v1/reviews", exact=True)).to_be_in_viewport()
        targets = page.eval_on_selector_all("a[href^='#']", "links => links.map(link => link.hash.slice(1))")
        assert page.evaluate("ids => ids.filter(id => !document.getElementById(id))", targets) == []
