"""Renders a batch's results as a page that shows the rows without a video first, and then the doubtful videos."""

from __future__ import annotations

from collections.abc import Sequence

import jinja2

from magicid.runs.layout import PEOPLE_SEPARATOR
from magicid.videos._delivery.results import Row, copied_cells

MAX_ROWS = 2000
"""The most rows that each section shows, so that a browser can open the page of any batch."""

_SECTIONS = ("Rejected adapter", "Not verified", "Duplicate face", "Not measured", "Verified")
_TEMPLATES = jinja2.Environment(
    loader=jinja2.ChoiceLoader(
        [jinja2.PackageLoader("magicid", folder) for folder in ("videos/_delivery", "evaluation/report")]
    ),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
)


def _reviews_of(row: Row) -> list[tuple[str, str, str]]:
    """Return the id, the verdict and the decision of each person in a row. The rows of 0.7.0 have none."""
    if not row.get("adapter_decision"):
        return []
    cells = (str(row.get(column)) for column in ("people", "adapter_verdict", "adapter_decision"))
    people, verdicts, decisions = (cell.split(PEOPLE_SEPARATOR) for cell in cells)
    return list(zip(people, verdicts, decisions))


_TEMPLATES.filters |= {"copied_cells": copied_cells, "reviews": _reviews_of}


def render(rows: Sequence[Row]) -> str:
    """Return the HTML for the rows of the results table. It refers to the videos by relative paths."""
    videos = [row for row in rows if row["status"] == "completed"]
    missing = sorted((row for row in rows if row["status"] != "completed"), key=lambda row: row["status"] == "pending")
    sections = {title: [row for row in videos if _section_of(row) == title] for title in _SECTIONS}
    return _TEMPLATES.get_template("gallery.html.jinja").render(
        row_count=len(rows), video_count=len(videos), missing=missing, sections=sections, limit=MAX_ROWS
    )


def _section_of(row: Row) -> str:
    if any(decision == "rejected" for _, _, decision in _reviews_of(row)):
        return "Rejected adapter"
    if row["verified"] is False:
        return "Not verified"
    if row.get("duplicate_face") is True:
        return "Duplicate face"
    return "Verified" if row["verified"] else "Not measured"
