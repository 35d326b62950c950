"""The page's Animate and Continue buttons, in a headless browser against a live API."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from serve.schema import GenerationResult, Likeness
from tests.serve.browser import browser, open_page, screenshot, sign_in
from tests.serve.endpoint import Server
from tests.serve.test_animate import ADA, bench, enrol

__all__ = ["bench", "browser"]

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]


def test_photos_are_animated_and_verified_videos_are_continued(bench, browser):
    def button(name):
        return page.get_by_role("button", name=name, exact=True)

    def submit(name, *, verified=True):
        button(name).click()
        expect(page.locator("#state")).to_have_text("Queued")
        job = bench.endpoint.finish(bench.endpoint.claim(), GenerationResult(1, 1, (Likeness(0.5, verified),)))
        expect(button("Download")).to_be_visible()
        return job

    enrol(bench, new=ADA[0])
    with Server(bench.endpoint.app) as server, open_page(browser, server.address, quick_timers=True) as page:
        sign_in(page, bench.endpoint.keys["team-a"])
        button("Animate photo-1.png").click()
        expect(page.locator("#source img")).to_be_visible()
        page.get_by_label("Prompt", exact=True).fill("a person nods")
        first = submit("Animate photo")
        assert (first.target.identity_id, first.request.source.id) == ("ada", "photo-1.png")

        button("Continue").click()
        assert submit("Continue video", verified=False).request.source.id == first.id
        expect(button("Continue")).to_be_disabled()
        screenshot(page, "continue")
        button("Use again").click()
        assert submit("Continue video").request.total_frames == 25
        page.get_by_role("radio", name="42").check()
        assert submit("Generate video").request.source is None

        page.get_by_role("link", name="People").click()
        page.locator("#identities").get_by_role("button", name="42").click()
        screenshot(page, "animate")
        button("Animate new").click()
        assert submit("Animate photo").request.source.uri.startswith("uploads/")
        button("Sign out").click()
        expect(page.locator(".start-photos li, #source img")).to_have_count(0)
