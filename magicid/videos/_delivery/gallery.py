"""Renders a batch's results as a page that shows the rows without a video first, and then the doubtful videos."""

from __future__ import annotations

from collections.abc import Sequence

import jinja2

from magicid.videos._delivery.results import Row, copied_cells

MAX_ROWS = 2000
"""The most rows that each section shows, so that a browser can open the page of any batch."""

_SECTIONS = ("Not verified", "Duplicate face", "Not measured", "Verified")
_TEMPLATES = jinja2.Environment(
    loader=jinja2.ChoiceLoader(
        [jinja2.PackageLoader("magicid", folder) for folder in ("videos/_delivery", "evaluation/report")]
    ),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
)
_TEMPLATES.filters["copied_cells"] = copied_cells


def render(rows: Sequence[Row]) -> str:
    """Return the HTML for the rows of the results table. It refers to the videos by relative paths."""
    videos = [row for row in rows if row["status"] == "completed"]
    missing = sorted((row for row in rows if row["status"] != "completed"), key=lambda row: row["status"] == "pending")
    sections = {title: [row for row in videos if _section_of(row) == title] for title in _SECTIONS}
    return _TEMPLATES.get_template("gallery.html.jinja").render(
        row_count=len(rows), video_count=len(videos), missing=missing, sections=sections, limit=MAX_ROWS
    )


def _section_of(row: Row) -> str:
    if row["verified"] is False:
        return "Not verified"
    if row.get("duplicate_face") is True:
        return "Duplicate face"
    return "Verified" if row["verified"] else "Not measured"
