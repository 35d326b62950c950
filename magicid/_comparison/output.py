"""Formats a comparison as text or JSON, and stores it with its page."""

from __future__ import annotations

import posixpath
import textwrap
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from magicid import storage
from magicid._comparison import page
from magicid._comparison.compared import EXPLANATION, HEADERS, Comparison, Difference, denied_people
from magicid.errors import StorageError
from magicid.runs.directory import Run
from magicid.terminal import escape_controls

PAGE, DATA = "comparison.html", "comparison.json"
_COLUMNS = 80
_ROW = "  {:<10}{:<14}{:>9}  {:<29}{:>12}"


def text(comparison: Comparison) -> str:
    """Return the table and its notes for a terminal of 80 columns."""
    baseline, *others = comparison.sides
    lines = [*_wrapped(f"Baseline {baseline.name}: {baseline.summary}"), "", _ROW.format("", *HEADERS)]
    for side in others:
        lines += _wrapped(f"{side.name}: {side.summary}")
        lines += [_ROW.format(measure, *found.cells) for measure, found in comparison.differences[side.name].items()]
    lines += ["", *textwrap.wrap(EXPLANATION, _COLUMNS)]
    return "\n".join([*lines, *(line for note in comparison.notes for line in _wrapped(f"- {note}"))])


def _wrapped(line: str) -> list[str]:
    return textwrap.wrap(escape_controls(line), _COLUMNS, subsequent_indent="  ", break_on_hyphens=False)


def to_json(comparison: Comparison) -> dict[str, Any]:
    """Convert a comparison to JSON values. Existing keys are stable, and new ones may be added."""
    sides = [
        {
            "name": side.name,
            "people": sorted(side.people),
            "versions": side.versions,
            "missing": side.missing,
            "ready": None if side.ready is None else sorted(side.ready),
            "gpu_hours": side.hours if side.uses_gpus else 0.0,
            "cpu_worker_hours": None if side.uses_gpus else side.hours,
            "measures": {name: _to_json(found) for name, found in comparison.differences.get(side.name, {}).items()},
        }
        for side in comparison.sides
    ]
    return {"baseline": comparison.sides[0].name, "sides": sides, "notes": comparison.notes}


def _to_json(found: Difference) -> dict[str, Any]:
    interval = found.interval
    return {
        "outcome": found.outcome,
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
