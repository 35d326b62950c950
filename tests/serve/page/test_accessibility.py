"""axe-core on the endpoint's pages and on the contact sheet. The other pages' own browser tests check them too."""

from __future__ import annotations

import numpy as np
import pytest
from playwright.sync_api import expect

from magicid.people import contact_sheet
from magicid.schema import Rejected
from tests.accessibility import assert_accessible
from tests.reviews import store_test_clips
from tests.serve.browser import browser, open_page, sign_in
from tests.serve.endpoint import Server, store_identity
from tests.serve.enrolment_bench import Bench, ok

__all__ = ["browser"]

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]

SMALL_FIELDS = (
    """fields => fields.filter(field => parseFloat(getComputedStyle(field).fontSize) < 16).map(({ id }) => id)"""
)


def test_the_views_for_videos_people_and_reviews(browser, tmp_path):
    bench = Bench(tmp_path)
    endpoint = bench.endpoint
    store_identity(endpoint.run, "ada", [np.zeros((64, 64, 3), np.uint8)] * 8)
    store_test_clips(endpoint.run, endpoint.ada, [{}, {"face_sim": 0.1}])
    bench.finish(bench.enrol(bench.a))
    for _ in range(2):
        ok(bench.root.post("/v1/videos", json={"model": "face-world:ada", "prompt": "a person nods"}))
        endpoint.finish(endpoint.claim())

    def check(page):
        assert_accessible(page)
        assert page.locator("input, textarea, select").evaluate_all(SMALL_FIELDS) == []  # iOS would zoom in.

    with Server(endpoint.app) as server, open_page(browser, server.address) as page:
        expect(page.get_by_label("API key")).to_be_visible()
        check(page)
        sign_in(page, endpoint.keys["root"])
        expect(page.locator("#player")).to_be_visible()
        for section in ("Advanced settings", "Code"):
            page.get_by_text(section, exact=True).click()
        check(page)
        page.get_by_role("link", name="People").click()
        page.locator("#identities button", has_text="42").click()
        expect(page.locator("#versions li")).to_have_count(1)
        check(page)
        page.get_by_role("link", name="Review", exact=True).click()
        expect(page.get_by_role("button", name="Approve")).to_be_enabled()
        check(page)


@pytest.mark.parametrize("path", ["/docs", "/signed-in"])
def test_the_static_pages(browser, server, path):
    with open_page(browser, server.address) as page:
        page.goto(server.address + path)
        assert_accessible(page)


def test_the_contact_sheet(browser):
    person = contact_sheet.CheckedPerson("ada", "team-a", [b"JPEG"], ["a caption"], ["a warning"], masks=[b""])
    with browser.new_context() as context:
        page = context.new_page()
        page.set_content(contact_sheet.page([person], [Rejected("identity", "bo", "a problem", "an action")], "demo"))
        assert_accessible(page)
