"""Formats the comparison of `magicid compare` or `magicid pilot` as text or JSON, and stores it with its HTML page.

A side is one of the compared sets of clips, such as one run's. The first side is the baseline.
"""

from __future__ import annotations

import posixpath
import textwrap
from collections.abc import Collection
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from magicid import storage
from magicid.errors import StorageError
from magicid.evaluation._comparison import page
from magicid.evaluation._comparison.compared import EXPLANATION, Advice, Comparison, denied_people
from magicid.evaluation._comparison.differences import HEADERS, Difference
from magicid.evaluation._comparison.sides import Side
from magicid.runs.directory import Run
from magicid.utils.terminal import escape_controls

PAGE = "comparison.html"
DATA = "comparison.json"
_COLUMNS = 80


def text(comparison: Comparison) -> str:
    """Return the advice, the tables and the notes for a terminal of 80 columns. Only commands can be longer."""
    blocks = [_advice_lines(part.advice) for part in comparison.parts if part.advice]
    for part in comparison.parts:
        baseline, *others = part.sides
        blocks.append(wrapped(f"Baseline {baseline.name}: {baseline.summary}"))
        for side in others:
            title = wrapped(f"{side.name}: {side.summary}")
            result = wrapped(f"  It {part.conclusion(side).reason}.")
            blocks.append([*title, *result, *_table(part.differences[side.name])])
    notes = [line for part in comparison.parts for note in part.notes for line in wrapped(f"- {note}")]
    blocks.append([*wrapped(EXPLANATION, indent=""), *notes])
    return "\n\n".join("\n".join(lines) for lines in blocks)


def wrapped(line: str, indent: str = "  ") -> list[str]:
    """Split a line for the terminal, and put `indent` before its continuations."""
    return textwrap.wrap(escape_controls(line), _COLUMNS, subsequent_indent=indent, break_on_hyphens=False)


def _advice_lines(advice: Advice) -> list[str]:
    lines = [advice.headline, *(line for sentence in advice.sentences for line in wrapped(f"  {sentence}"))]
    for label, action in advice.actions.items():
        lines += [f"  {label}:", f"    {escape_controls(action)}"]  # Users copy it, so it is not wrapped.
    return lines


def _table(differences: dict[str, Difference]) -> list[str]:
    """Format a side's measures. With long numbers, the gaps shrink, and then the last column is omitted."""
    rows = [("", *HEADERS), *((measure, *found.cells) for measure, found in differences.items())]
    widths = [max(map(len, column)) for column in zip(*rows)]
    aligned = [
        [cell.ljust(widths[index]) if index < 2 else cell.rjust(widths[index]) for index, cell in enumerate(row)]
        for row in rows
    ]
    for gap, end in (("  ", None), (" ", None), (" ", -1)):
        lines = ["  " + gap.join(row[:end]) for row in aligned]
        if len(lines[0]) <= _COLUMNS:
            break
    return lines


def to_json(comparison: Comparison) -> dict[str, Any]:
    """Convert a comparison to JSON values. Existing keys are stable, and new ones may be added."""
    return {
        "baseline": comparison.sides[0].name,
        "sides": [_side_to_json(comparison, side) for side in comparison.sides],
        "notes": comparison.notes,
        "recommendation": comparison.advice.fields if comparison.advice else None,
        "fast_mode": to_json(comparison.modes) if comparison.modes else None,
    }


def _side_to_json(comparison: Comparison, side: Side) -> dict[str, Any]:
    differences = comparison.differences.get(side.name, {})
    conclusion = comparison.conclusion(side) if differences else None
    return {
        "name": side.name,
        "people": sorted(side.people),
        "versions": side.versions,
        "missing": side.missing,
        "ready": None if side.ready is None else sorted(side.ready),
        "quality": side.quality,
        "gpu_hours": side.hours if side.uses_gpus else 0.0,
        "cpu_worker_hours": None if side.uses_gpus else side.hours,
        "measures": {name: _difference_to_json(found) for name, found in differences.items()},
        "changes": side.changes,
        "cost_per_person": asdict(side.cost) if side.cost else None,
        "result": conclusion.outcome if conclusion else None,
        "more_people": conclusion.more_people if conclusion else None,
    }


def _difference_to_json(found: Difference) -> dict[str, Any]:
    interval = found.interval
    return {
        "outcome": found.against_zero,  # This key is older than the margins.
        "result": found.outcome,
        "margin": found.margin_test.margin if found.margin_test else None,
        "bound": found.margin_test.bound if found.margin_test else None,
        "metric": found.metric,
        "baseline": found.baseline,
        "difference": interval.mean if interval else None,
        "low": interval.low if interval else None,
        "high": interval.high if interval else None,
        "level": found.level,
        "clips": interval.clips if interval else 0,
        "people": len(found.by_person),
        "gained": found.gained,
        "by_person": found.by_person,
    }


def store_in_run(comparison: Comparison, run: Run) -> str:
    """Store the page and the JSON where a person's deletion removes them, and return the page's location."""
    return store(comparison, run.location)


def store(comparison: Comparison, folder: str, details: Collection[str] = ()) -> str:
    """Write the page and the JSON to a folder, and return the page's location. See `page.render` for `details`.

    Raises:
        IdentityError: `details` has an unknown id.
        StorageError: The folder cannot be written or is a run's subfolder, or a person was deleted in the meantime.
    """
    if _is_below_a_run(folder):
        problem = f"{storage.public_name(folder)} is inside a run, where a person's deletion would not find the page"
        raise StorageError(problem, "give the run itself as --out, or a folder outside it")
    page_file, data_file = (storage.join(folder, name) for name in (PAGE, DATA))
    storage.write_bytes(page_file, page.render(comparison, details).encode())
    storage.write_json(data_file, to_json(comparison))
    if denied_people(comparison.sides):  # Their deletion may have swept the run before these files existed.
        storage.remove(page_file)
        storage.remove(data_file)
        raise StorageError("a person was deleted or withdrew consent during the comparison", "run the command again")
    return page_file


def _is_below_a_run(folder: str) -> bool:
    location = folder.rstrip("/") if "://" in folder else posixpath.realpath(storage.open_fs(folder)[1])
    while (parent := posixpath.dirname(location)) != location and not parent.endswith(":"):
        with suppress(StorageError):  # A bucket's policy may hide everything above the folder.
            if Run(parent).has("run.json"):
                return True
        location = parent
    return False
