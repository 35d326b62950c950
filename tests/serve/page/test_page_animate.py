"""The page's animated and continued videos, in a headless browser against a live API.

team-a (`bench.a`) owns ada, whose photos `ADA` are stored as photo-0.png to photo-2.png. `enrol` adds the person "42"
with the given uploads, and `finished` completes a video of ada. A video has 13 frames, and each continuation adds 12.
It can be continued only if a face recogniser has verified the person in it.
"""

from __future__ import annotations

import ast
import io
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image
from playwright.sync_api import expect

from magicid.clips.mp4 import encode_mp4, inflate_photo
from serve.replica.clip_writer import ClipWriter
from serve.schema import GenerationResult, Likeness
from tests.serve.animation_bench import (
    ADA,
    BRUNO,
    VERIFIED,
    animate,
    bench,
    distance,
    enrol,
    extend,
    finished,
    models,
    replica,
)
from tests.serve.browser import browser, open_page, screenshot, sign_in
from tests.serve.calls import post
from tests.serve.endpoint import BASE, BASE_SHA256, SIDE, Server, publish
from tests.serve.enrolment_bench import ok

__all__ = ["bench", "browser", "models", "replica"]

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]


@pytest.fixture
def page(bench, browser):
    with Server(bench.endpoint.app) as server, open_page(browser, server.address, quick_timers=True) as page:
        yield page


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def submit(bench, page, name, *, verified=True):
    """Click the named button, complete the queued video in place of a worker, and return its job."""
    button(page, name).click()
    expect(page.locator("#state")).to_have_text("Queued")
    expect(button(page, name)).to_be_enabled(enabled=name != "Continue video")
    job = bench.endpoint.finish(bench.endpoint.claim(), GenerationResult(1, 1, (Likeness(0.5, verified),)))
    expect(button(page, "Download")).to_be_visible()
    return job


def test_photos_are_animated_and_verified_videos_are_continued(bench, page):
    enrol(bench, new=ADA[0])
    sign_in(page, bench.endpoint.keys["team-a"])
    button(page, "Animate photo-1.png").click()
    expect(page.locator("#source img")).to_be_visible()
    page.get_by_label("Prompt", exact=True).fill("a person nods")
    first = submit(bench, page, "Animate photo")
    assert (first.target.identity_id, first.request.source.id) == ("ada", "photo-1.png")

    button(page, "Continue").click()
    assert submit(bench, page, "Continue video", verified=False).request.source.id == first.id
    expect(button(page, "Continue")).to_be_disabled()
    expect(page.locator("#source-text")).to_contain_text("Continues the earlier video")
    screenshot(page, "continue")
    button(page, "Use again").click()
    assert submit(bench, page, "Continue video").request.total_frames == 25
    page.get_by_role("radio", name="42").check()
    assert submit(bench, page, "Generate video").request.source is None

    page.get_by_role("link", name="People").click()
    page.locator("#identities").get_by_role("button", name="42").click()
    screenshot(page, "animate")
    button(page, "Animate new").click()
    assert submit(bench, page, "Animate photo").request.source.uri.startswith("uploads/")
    button(page, "Sign out").click()
    expect(page.locator(".start-photos li, #source img")).to_have_count(0)


def test_continuing_twice_gives_a_longer_video_and_remove_forgets_its_size(bench, page):
    post(bench.a, model=f"{BASE}:ada", size="64x32", fps=12)
    bench.endpoint.finish(bench.endpoint.claim(), VERIFIED)
    sign_in(page, bench.endpoint.keys["team-a"])
    button(page.locator("#acts"), "Continue").click()
    second, third = (submit(bench, page, "Continue video") for _ in range(2))
    assert (third.request.source.id, third.request.total_frames, third.request.size) == (second.id, 37, "64x32")
    screenshot(page, "continued-twice")
    button(page, "Remove, and start from text alone").click()
    request = submit(bench, page, "Generate video").request
    assert (request.source, request.size, request.fps) == (None, "48x48", 8)


def test_a_user_makes_a_video_of_ada_beside_a_stranger(bench, replica, page):
    sign_in(page, bench.endpoint.keys["team-a"])
    page.get_by_label("Prompt", exact=True).fill("a person nods on the beach")
    menu = page.get_by_label("Additional people")
    menu.select_option(label="A stranger")
    page.get_by_text("Advanced settings", exact=True).click()
    for field, value in (("#steps", "3"), ("#seed", "1"), ("#steering", "0")):
        page.locator(field).fill(value)
    page.get_by_text("Code", exact=True).click()
    expect(page.locator("#python")).to_contain_text("people")
    body = ast.parse(page.locator("#python").text_content()).body[1].value
    assert ast.literal_eval(body)["people"] == ["ada", None]
    button(page, "Generate video").click()
    expect(page.locator(".card")).to_contain_text("ada + a stranger")
    assert replica.run_next() == "completed"
    page.locator("#player").scroll_into_view_if_needed()  # Chromium starts a video only when it is on the screen.
    page.wait_for_function("() => document.querySelector('#player').currentTime > 0")
    assert page.locator("#player").evaluate("video => video.videoWidth") == 2 * SIDE
    assert ok(bench.a.get("/v1/videos"))["data"][0]["duplicate_face"] is False
    expect(page.locator(".card")).not_to_contain_text("duplicate face")
    screenshot(page, "stranger")

    menu.select_option(label="A stranger on the left")
    expect(menu).to_be_hidden()
    button(page, "Generate video").click()
    expect(page.locator(".card").first).to_contain_text("a stranger + ada + a stranger")
    bench.endpoint.finish(bench.endpoint.claim(), GenerationResult(1, 1, (Likeness(0.8, True, True),)))
    page.reload()
    expect(page.locator("#facts")).to_contain_text("ada verified, 0.80, duplicate face")
    button(page, "Use again").click()
    button(page, "Remove A stranger").click()
    button(page, "Generate video").click()
    expect(page.locator(".card")).to_have_count(3)
    assert bench.endpoint.claim().request.strangers == (0,)


def test_a_continuation_offers_no_other_people_or_adapters(bench, page):
    for name in ("chidi", "ink"):
        publish(bench.endpoint.run, name, "team-a")
    finished(bench, bench.a, model=f"{BASE}:ada", lora={"name": "ink"})
    sign_in(page, bench.endpoint.keys["team-a"])
    page.get_by_text("Advanced settings", exact=True).click()
    button(page.locator("#acts"), "Continue").click()
    controls = [page.locator("#next"), page.locator("#add"), button(page, "Remove ink")]
    for control in controls:
        expect(control).to_be_hidden()
    expect(page.get_by_label("Strength of ink")).to_be_visible()
    screenshot(page, "fixed-adapters")
    button(page, "Remove, and start from text alone").click()
    for control in controls:
        expect(control).to_be_visible()


def test_another_take_of_a_continuation_has_its_own_seed_and_thumbnail(bench, page):
    endpoint = bench.endpoint
    seeds = set()
    writer = ClipWriter(endpoint.settings.clips_location, BASE_SHA256, endpoint.signer)
    finished(bench, bench.a)
    sign_in(page, endpoint.keys["team-a"])
    for action, face in (("Continue", ADA[0]), ("Use again", BRUNO[0])):
        button(page.locator("#acts"), action).click()
        button(page, "Continue video").click()
        expect(page.locator("#state")).to_have_text("Queued")
        job = endpoint.claim()
        seeds.add(job.request.seed)
        uri, digest = writer.write(job, inflate_photo(face, job.request.frames, SIDE, SIDE))
        made = replace(VERIFIED, seed=job.request.seed)
        endpoint.jobs.leases.complete(job.id, job.fence, video_uri=uri, video_sha256=digest, made=made)
        expect(button(page, "Download")).to_be_visible()
    expect(page.locator(".card img")).to_have_count(3)
    screenshot(page, "two-takes")
    page.locator(".card img").evaluate_all("images => Promise.all(images.map((image) => image.decode()))")
    shots = [Image.open(io.BytesIO(image.screenshot())).resize((8, 8)) for image in page.locator(".card img").all()]
    assert len(seeds) == 2
    assert distance(np.asarray(shots[0]), np.asarray(shots[1])) > 10


@pytest.mark.parametrize("is_wide", [True, False])
def test_a_card_shows_both_ends_of_a_video(bench, page, monkeypatch, is_wide):
    frame = np.hstack([ADA[0], BRUNO[0]])
    frame[:, :8], frame[:, -8:] = colours = (255, 0, 255), (0, 255, 0)
    clip = encode_mp4(np.stack([frame if is_wide else frame.swapaxes(0, 1)] * 5), 8)
    monkeypatch.setattr("tests.serve.endpoint.colour_clip", lambda _: clip)
    finished(bench, bench.a)
    sign_in(page, bench.endpoint.keys["team-a"])
    page.locator(".card img").evaluate("image => image.decode()")
    card = np.asarray(Image.open(io.BytesIO(page.locator(".card .picture").screenshot())).convert("RGB"), int)
    assert all((np.abs(card - colour).max(axis=2) < 60).sum() > 100 for colour in colours)
    button(page, "Continue").click()
    expect(page.locator("#source img")).to_be_visible()
    screenshot(page, "wide" if is_wide else "tall")


def test_a_deletion_names_the_videos_that_still_show_the_item_and_offers_to_delete_them(bench, page):
    enrol(bench, new=ADA[0])
    ok(animate(bench.a, "new", "42"))
    for _ in range(2):
        ok(extend(bench.a, bench.endpoint.finish(bench.endpoint.claim(), VERIFIED).id))
    bench.endpoint.finish(bench.endpoint.claim(), VERIFIED)
    questions = []

    def answer(dialog):
        questions.append(dialog.message)
        (dialog.dismiss if dialog.message.startswith("The video") else dialog.accept)()

    page.on("dialog", answer)
    sign_in(page, bench.endpoint.keys["team-a"])
    page.locator(".card").nth(1).click()
    button(page, "Continue").click()
    button(page, "Delete").click()
    expect(page.locator(".card")).to_have_count(2)
    assert "1 video still shows it:\n\na person smiles (4.6 s)" in questions[-1]
    expect(button(page, "Generate video")).to_be_visible()

    page.get_by_role("link", name="People").click()
    page.locator("#identities").get_by_role("button", name="42").click()
    button(page, "Remove new").click()
    expect(page.locator(".card")).to_have_count(0)
    assert questions[-1].startswith("The photo was deleted, but 2 videos still show it")
