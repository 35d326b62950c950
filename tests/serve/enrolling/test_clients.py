"""The web page and the example client each take a new face-world person from upload to a finished video.

The endpoint, the photo check and the training job are real. Both people are enrolled at once, so one job trains them.

The face world consists of rendered cartoon people and tiny CPU models, whose videos have 13 frames of 48x48 pixels.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import httpx
import numpy as np
import pytest
from PIL import Image
from playwright.sync_api import Browser, Page, expect

from magicid import storage
from magicid.clips.mp4 import decode_mp4
from magicid.runs import layout
from magicid.runs.directory import Run
from magicid.world.language import caption
from magicid.world.renderer import photo_places, render_crowd, render_photos, sample_people
from serve.enrolment.photo_check import MESSAGES
from tests.programs import NO_BROWSER, find_browser
from tests.ray_jobs.job import ROOT
from tests.serve.browser import browser, open_page, screenshot, sign_in
from tests.serve.served import Served

__all__ = ["browser"]

pytestmark = [pytest.mark.process_timing, pytest.mark.slow, pytest.mark.xdist_group("ray-2")]
PAGE_SEED, EXAMPLE_SEED = 9_000_036, 9_000_017  # No face-world model has seen these people.
TIMEOUT_S = 1400  # The job may share two slow cores with another cluster.


def write_photos(folder: Path, seed: int) -> list[Path]:
    """Write three photos of a person, and a group photo."""
    folder.mkdir()
    photos = [*render_photos(sample_people(1, seed)[0], 3, seed), render_crowd(sample_people(2, 9_100_000), 1, 1)]
    files = [folder / f"{name}.png" for name in ("1", "2", "3", "group")]
    for file, pixels in zip(files, photos):
        Image.fromarray(pixels).save(file)
    with files[0].open("ab") as file:  # Decoders ignore trailing bytes. The file now has the size of a phone's photo.
        file.write(np.random.default_rng(0).bytes(3_000_000))
    return files


def enrol_and_generate(page: Page, key: str, photos: list[Path]) -> bytes:
    """Take a person from upload to a video in the page, and return the downloaded video."""
    page.set_default_timeout(1000 * TIMEOUT_S)  # The job keeps every core busy.
    sign_in(page, key)  # A tenant without people starts in the People view.
    page.get_by_label("Id", exact=True).fill("42")
    page.get_by_label("Consent reference").fill("form-17")
    page.get_by_label("This person has agreed").check()
    page.get_by_role("button", name="Create").click()
    expect(page.locator("#drop")).to_be_visible(timeout=1000 * TIMEOUT_S)
    page.get_by_label("Drop photos here").set_input_files(photos)
    expect(page.locator("#photos .tag")).to_have_text(["Accepted"] * 3 + ["Rejected"], timeout=1000 * TIMEOUT_S)
    expect(page.locator("#photos .feedback")).to_have_text(MESSAGES["several_faces"])
    screenshot(page, "enrolling-photos")
    page.get_by_role("button", name="Start training").click()
    state = page.locator("#identity-state")
    state.filter(has_text=re.compile("Ready|Flagged|Not measured|Failed")).wait_for()
    # The recipe has no held-out clips, and its short training may get a warning.
    assert state.inner_text() in ("Not measured", "Flagged"), page.locator("#identity-error").inner_text()
    screenshot(page, "enrolling-ready")
    page.get_by_role("button", name="Generate a video").click()
    page.get_by_label("Prompt", exact=True).fill("a person nods in the kitchen")
    page.get_by_role("button", name="Generate video").click()
    expect(page.locator("#player")).to_be_visible(timeout=1000 * TIMEOUT_S)
    expect(page.locator("#facts")).to_contain_text("Person42")
    screenshot(page, "enrolling-video")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download").click()
    return download.value.path().read_bytes()


# The fixture `browser` would skip this test too, but only after `served` has started Ray.
@pytest.mark.skipif(find_browser() is None, reason=NO_BROWSER)
def test_the_page_and_the_example_client_take_a_person_from_upload_to_video(
    served: Served, browser: Browser, tmp_path: Path
) -> None:
    address = str(served.client.base_url).rstrip("/")
    page_key = served.add_tenant("page")
    example_key = served.add_tenant("example")
    environment = {**os.environ, "MAGICID_API_KEY": example_key, "MAGICID_URL": address}
    command = [sys.executable, ROOT / "examples/enrol.py", "42", "form-18", *write_photos(tmp_path / "a", EXAMPLE_SEED)]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as example:
        try:
            with open_page(browser, address) as page:
                page_video = enrol_and_generate(page, page_key, write_photos(tmp_path / "b", PAGE_SEED))
            output, _ = example.communicate(timeout=TIMEOUT_S)
        finally:
            example.kill()
    assert example.returncode == 0
    assert f"3.png: accepted\ngroup.png: {MESSAGES['several_faces']}\n" in output

    run = Run(str(served.settings["adapters"]))
    example_video = (tmp_path / "clip.mp4").read_bytes()
    served.wait(lambda: not storage.list_files(run.path("queue")), TIMEOUT_S)
    assert layout.undeclared(storage.list_relative(run.location)) == []
    for key, seed, downloaded in ((page_key, PAGE_SEED, page_video), (example_key, EXAMPLE_SEED, example_video)):
        with httpx.Client(base_url=address, headers={"Authorization": f"Bearer {key}"}, timeout=60) as client:
            identity = client.get("/v1/identities/42").json()
            (video,) = client.get("/v1/videos").json()["data"]
            (usage,) = client.get("/v1/usage").json()["data"]
        assert usage["training_gpu_seconds"] > 0
        assert [version["model"] for version in identity["versions"]] == [video["model"]]
        assert decode_mp4(downloaded)[0].shape == (13, 48, 48, 3)
        true_captions = [caption(None, int(place), class_word="{class_word}") for place in photo_places(3, seed)]
        assert sorted(run.identity(identity["identity"]).captions) == sorted(true_captions)
