"""The review page and the API reference in a headless browser.

On the review page, the admin root approves (key a) or rejects (r) a person's adapter after watching its evaluation
clips, or undoes that (u). ada and bruno each start with one pending version and three clips.
"""

from __future__ import annotations

import numpy as np
import pytest
from playwright.sync_api import expect

from magicid.people.privacy import permission
from tests.reviews import decide, require_approval, state_of, store_test_clips
from tests.serve.browser import browser, open_page, screenshot, sign_in
from tests.serve.endpoint import Endpoint, publish, store_identity

__all__ = ["browser"]

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]

ARE_PLAYING = "videos => videos.length === 3 && videos.every(video => video.currentTime > 0 && !video.paused)"


@pytest.fixture
def endpoint(tmp_path):
    created = Endpoint(tmp_path, enrolment=True)
    require_approval(created.run)
    store_identity(created.run, "ada", [np.full((96, 96, 3), 120, np.uint8)] * 2)
    store_test_clips(created.run, created.ada, [{}, {"face_sim": 0.1}, {}])
    store_test_clips(created.run, created.bruno)
    return created


def wait_for_person(page, name):
    expect(page.get_by_role("heading", level=1, name=name)).to_be_visible()
    expect(page.get_by_role("button", name="Approve")).to_be_enabled()


def test_one_key_decides_and_moves_on_and_one_undoes_that(browser, endpoint, server):
    with open_page(browser, server.address) as page:
        sign_in(page, endpoint.keys["root"])
        page.get_by_role("link", name="Review").click()
        wait_for_person(page, "ada")
        page.wait_for_function(f"({ARE_PLAYING})([...document.querySelectorAll('#clips video')])")
        expect(page.locator("#photos img")).to_have_count(2)
        expect(page.locator("#clips li").nth(1)).to_contain_text("The face is not verified as the person.")
        expect(page.locator("#clips li").first).to_contain_text("a person <b>nods</b> 0")
        expect(page.locator("#left")).to_have_text("2 of 2 left")
        screenshot(page, "review")

        page.keyboard.press("r")
        wait_for_person(page, "bruno")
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


def test_the_page_replaces_no_decision_that_it_has_not_shown(browser, endpoint, server):
    with open_page(browser, server.address) as page:
        page.goto(f"{server.address}/review#key={endpoint.keys['root']}")
        wait_for_person(page, "ada")
        page.get_by_label("Size of the clips").press("r")  # A letter in a list only chooses an entry.
        page.keyboard.press("Escape")
        decide(endpoint.run, endpoint.ada, "rejected")
        page.keyboard.press("a")
        expect(page.locator("#problem")).to_contain_text("Another reviewer has changed this version to rejected")
        expect(page.locator("#decision")).to_have_text("Rejected")
        assert (state_of(endpoint.run, endpoint.ada), endpoint.audit.read(subject="ada")) == ("rejected", [])


def test_nobody_approves_clips_that_have_not_arrived(browser, endpoint, server):
    with open_page(browser, server.address, is_phone=True) as page:
        held = []
        page.route("**/test-clips/*", lambda route: held.append(route))
        page.goto(f"{server.address}/review#key={endpoint.keys['root']}")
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
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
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
