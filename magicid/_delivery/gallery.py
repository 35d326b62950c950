"""Renders a batch's results as a page that shows the rows without a video first, and then the unverified videos."""

from __future__ import annotations

from collections.abc import Sequence

import jinja2

from magicid._delivery.results import Row

MAX_ROWS = 2000
"""The most rows that each section shows, so that a browser can open the page of any batch."""

_TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("magicid._delivery", "."), autoescape=True, undefined=jinja2.StrictUndefined
)


def render(rows: Sequence[Row]) -> str:
    """Return the HTML for the rows of the results table. It refers to the videos by relative paths."""
    videos = [row for row in rows if row["status"] == "completed"]
    missing = sorted((row for row in rows if row["status"] != "completed"), key=lambda row: row["status"] == "pending")
    sections = {
        title: [row for row in videos if row["verified"] is verified]
        for title, verified in (("Not verified", False), ("Not measured", None), ("Verified", True))
    }
    return _TEMPLATES.get_template("gallery.html.jinja").render(
        row_count=len(rows), video_count=len(videos), missing=missing, sections=sections, limit=MAX_ROWS
    )
