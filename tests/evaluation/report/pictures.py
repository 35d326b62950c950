"""Takes the manual's screenshots from a run's report with a headless browser.

This command reads runs/demo/report.html and writes docs/report.png and docs/pairs.png:

    python -m tests.evaluation.report.pictures runs/demo
"""

from __future__ import annotations

import io
import sys
from pathlib import Path

from PIL import Image
from playwright.sync_api import Locator

from tests.serve.browser import launch_browser

DOCS = Path(__file__).parents[3] / "docs"
TAKES, PAIRS = 2, 3  # The number of before-and-after rows, and of preference pairs, in the screenshots.
HIDE_EXTRAS = f"""
.controls, .readiness .note, .person-head, .preferences > p, .take:nth-child(n + {TAKES + 2}),
:is(.preference-list article, .numbers text):nth-child(n + {PAIRS + 1}) {{ display: none !important; }}
.panel {{ box-shadow: none !important; }}
"""


def take(report: Path, out: Path) -> None:
    """Write the first person's preference pairs to `pairs.png`, and the table with their clips to `report.png`."""
    with launch_browser() as chromium:
        page = chromium.new_page(
            viewport={"width": 1050, "height": 1600}, device_scale_factor=1.5, reduced_motion="reduce"
        )
        page.set_default_timeout(120_000)
        page.goto(report.resolve().as_uri())
        page.add_style_tag(content=HIDE_EXTRAS)
        page.locator("details:has(> #person-0) > summary").click()
        person = page.locator("#person-0")
        person.locator(".preferences").evaluate("details => { details.open = true; }")
        _save(person.locator(".preferences"), out / "pairs.png")
        page.add_style_tag(content=".preferences, .preferences ~ * { display: none !important; }")
        _save(page.locator(".readiness"), out / "report.png")


def _save(part: Locator, file: Path) -> None:
    """Save a screenshot of a part of the page, with its clips paused at their middle frame."""
    part.scroll_into_view_if_needed()
    part.page.wait_for_function(
        "part => [...part.querySelectorAll('.group video')].every(v => v.readyState > 1 || !v.checkVisibility())",
        arg=part.element_handle(),
    )
    part.locator("details[open] .scrub, :scope > .group .scrub").first.evaluate(
        "bar => { bar.value = Math.floor(bar.max / 2); bar.dispatchEvent(new Event('input')); }"
    )
    part.page.wait_for_timeout(1000)
    image = Image.open(io.BytesIO(part.screenshot())).convert("RGB")
    image.quantize(256, dither=Image.Dither.NONE).save(file, optimize=True)


if __name__ == "__main__":
    take(Path(sys.argv[1]) / "report.html", DOCS)
