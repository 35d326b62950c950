"""Compares a computation's figures with those in a JSON file, so that a change to its arithmetic cannot go unnoticed.

This proves only that nothing has changed. Other tests and the benchmarks show that the figures are good enough.
After an intended change, run the test with `RENEW_FIGURES=1`, and say in the commit why the figures changed. Omit
pytest's `-n`, because workers would overwrite each other's entries. To drop obsolete entries, delete the file first.
"""

import json
import os

import pytest


def assert_as_stored(file, name, figures, **tolerance):
    """Compare a list of numbers with the file's entry `name`. The tolerance is that of `pytest.approx`."""
    stored = json.loads(file.read_text()) if file.exists() else {}
    if os.environ.get("RENEW_FIGURES") == "1":
        stored[name] = [float(f"{figure:.6g}") for figure in figures]
        lines = [f"  {json.dumps(key)}: {json.dumps(stored[key])}" for key in sorted(stored)]
        file.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    advice = "if this change is intended, repeat the test with RENEW_FIGURES=1"
    expected = pytest.approx(stored.get(name, []), **tolerance)
    assert list(figures) == expected, f"{name} differs from {file.name}; {advice}"
