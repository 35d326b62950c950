"""A headless browser for the tests of the web page."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from tests.programs import NO_BROWSER, find_browser

DISABLED_FEATURES = [
    # Chromium draws its address bar as web pages and starts a spare renderer, which costs each test a second.
    "InitialWebUI", "PreloadTopChromeWebUI", "SpareRendererForSitePerProcess", "WebUIOmniboxAimPopup",
    "WebUIOmniboxFullPopup", "WebUIOmniboxPopup",
    # This list replaces Playwright's own, so it repeats the entries that prevent outside requests and flaky tests.
    "AimEnabled", "AvoidCorsURLLoaderRestartOnRedirect", "AvoidUnnecessaryBeforeUnloadCheckSync",
    "DestroyProfileOnBrowserClose", "HttpsFirstBalancedModeAutoEnable", "HttpsUpgrades", "LensOverlay", "MediaRouter",
    "NetworkTimeServiceQuerying", "OptimizationHints", "PaintHolding", "PreconnectToSearch",
]  # fmt: skip
ARGUMENTS = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    f"--disable-features={','.join(DISABLED_FEATURES)}",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
]
# The page's short timers run five times as fast. Its idle polls stay slow, so that they hide no missing refresh.
QUICK_TIMERS = """{
    const realTimeout = setTimeout;
    window.setTimeout = (call, ms) => realTimeout(call, ms <= 1000 ? ms / 5 : ms);
}"""
# Chromium always plays muted clips, so this imitates a browser that needs a touch first.
BLOCK_AUTOPLAY = """{
    Object.defineProperty(HTMLMediaElement.prototype, "autoplay", { set() {} });
    let isTouched = false;
    addEventListener("pointerdown", () => (isTouched = true), true);
    const { play } = HTMLMediaElement.prototype;
    HTMLMediaElement.prototype.play = function () {
        return isTouched ? play.call(this) : Promise.reject(new DOMException("blocked", "NotAllowedError"));
    };
}"""

TIMEOUT_MS = 90_000  # A Ray cluster that starts beside the browser can starve it.

expect.set_options(timeout=TIMEOUT_MS)


@contextmanager
def launch_browser() -> Iterator[Browser]:
    """Launch a browser from the PATH, or skip the test if there is none."""
    executable = find_browser() or pytest.skip(NO_BROWSER)
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=executable, args=ARGUMENTS)
        yield launched
        launched.close()


# Playwright's event loop would break `asyncio.run` in other modules' tests, so the scope cannot be the session.
@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launch_browser() as launched:
        yield launched


@contextmanager
def open_page(browser: Browser, address: str, *, quick_timers: bool = False, is_phone: bool = False) -> Iterator[Page]:
    """Open the page, signed out. A script error, CSP violation or external request fails the test."""
    viewport = {"width": 390, "height": 800} if is_phone else {"width": 1280, "height": 900}
    context = browser.new_context(viewport=viewport, is_mobile=is_phone, has_touch=is_phone, reduced_motion="reduce")
    context.set_default_timeout(TIMEOUT_MS)
    if quick_timers:
        context.add_init_script(QUICK_TIMERS)
    opened = context.new_page()
    problems: list[str] = []
    opened.on("pageerror", lambda error: problems.append(str(error)))
    opened.on("console", lambda line: problems.append(line.text) if "Content Security Policy" in line.text else None)

    def check_request(url: str) -> None:
        if not url.startswith((address, f"blob:{address}")):
            problems.append(f"request to {url}")

    opened.on("request", lambda request: check_request(request.url))
    opened.goto(address)
    try:
        yield opened
    finally:
        context.close()
    assert problems == []


def sign_in(page: Page, key: str) -> None:
    page.get_by_label("API key").fill(key)
    page.get_by_role("button", name="Continue").click()


def screenshot(page: Page, name: str) -> None:
    """Save screenshots in both colour schemes and at phone width, if $PAGE_PICTURES names a folder."""
    folder = os.environ.get("PAGE_PICTURES")
    if not folder:
        return
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        page.screenshot(path=f"{folder}/{name}-{scheme}.png", full_page=True)
    page.set_viewport_size({"width": 390, "height": 800})
    page.screenshot(path=f"{folder}/{name}-narrow.png", full_page=True)
    page.set_viewport_size({"width": 1280, "height": 900})
