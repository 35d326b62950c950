"""Limits the length of a manifest row's values, and reads the row's recipe overrides."""

from __future__ import annotations

import json
import re
from typing import Any

from magicid.errors import ManifestError
from magicid.people.lists.columns import COLUMNS, OVERRIDE_PREFIX
from magicid.people.lists.photo_paths import short

LONGEST_TEXT = 1000  # characters in an owner, a consent reference or a caption
LONGEST_OVERRIDE = 10_000  # characters
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}(?:[.,]\d{3})+(?:[.,]\d+)?")  # 1.500 may be 1500
_DECIMAL_COMMA = re.compile(r"^([+-]?\d+),(\d+)$")


def check_length(name: str, text: str, max_chars: int = LONGEST_TEXT) -> str:
    """Return the text, or raise ManifestError if it is longer than `max_chars`."""
    if len(text) > max_chars:
        raise ManifestError(f"{name} has more than {max_chars} characters", "write a shorter one")
    return text


def read_overrides(record: dict[str, Any]) -> dict[str, str]:
    given = record.get("overrides") or {}
    if isinstance(given, str):
        try:
            given = json.loads(given)
        except (ValueError, RecursionError) as error:
            raise ManifestError(f"overrides {short(given)} is not JSON: {error}", 'write {"hpo.beta": 500}') from error
    if not isinstance(given, dict):
        raise ManifestError(f"overrides {short(given)} is not a mapping", 'write {"hpo.beta": 500}')
    columns = {key.removeprefix(OVERRIDE_PREFIX): value for key, value in record.items() if key not in COLUMNS}
    # JSON numbers, booleans and lists are already valid TOML. Text is kept and parsed with the recipe.
    overrides = {}
    for key, value in {**given, **columns}.items():
        if value is not None:
            try:
                text = value if isinstance(value, str) else json.dumps(value)
            except (TypeError, ValueError, RecursionError) as error:
                raise ManifestError(
                    f"the override {key!r} cannot be used: {error}", "write a number or a text"
                ) from error
            if isinstance(value, str) and _THOUSANDS.fullmatch(value):
                problem = f"the override {key!r} {text!r} may be using a thousands separator or a decimal one"
                raise ManifestError(problem, "write it like 1500 or 1.5")
            overrides[str(key)] = check_length(
                f"the override {key!r}", _DECIMAL_COMMA.sub(r"\1.\2", text), LONGEST_OVERRIDE
            )
    return overrides
