"""The example people whose photos the tests check."""

from __future__ import annotations

from pathlib import Path

PEOPLE = Path(__file__).parents[3] / "examples" / "identities"
