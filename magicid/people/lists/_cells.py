"""Reads a table's cell as a person sees it in a spreadsheet."""

from __future__ import annotations

import re
import uuid
from contextlib import suppress
from typing import Any

CONSENT_COLUMNS = ("consent_status", "consent")
STROKE = "\u0336"  # the combining character that follows each struck-out letter
_STRUCK = re.compile(f".{STROKE}", re.DOTALL)
# A formula error such as #REF!, in any spreadsheet locale, as a whole cell or as one of several captions.
_FORMULA_ERROR = re.compile(r"(?:^|(?<=[;\n]))\s*(#[^\s;#a-z]{2,16}[!?]|#[^\W\d]/[^\W\d]|#NV|Err:\d+)\s*(?=$|[;\n])")
_NULL_TEXTS = frozenset(["nan", "NaN", "NaT", "<NA>", "NULL", "null", "None", "\\N"])  # how programs export empty cells


def visible_value(name: str, value: Any, ignored: list[str]) -> Any:
    """Return a cell's value as a reader sees it: bytes are decoded, and struck-out text and formula errors are dropped.

    Struck-out text is kept in the consent columns, where it denies consent, and in an id that is entirely struck out.

    Args:
        ignored: An output list, to which a description of each dropped text is appended.
    """
    if isinstance(value, list):
        return [visible_value(name, item, ignored) for item in value]
    if isinstance(value, uuid.UUID):
        return str(value)
    if isinstance(value, bytes):
        with suppress(UnicodeDecodeError):
            value = value.decode()
    if not isinstance(value, str):
        return value
    # In the id, photo and consent columns, a text such as "null" may be a real value.
    if value in _NULL_TEXTS and name not in ("id", "photos", *CONSENT_COLUMNS):
        return None
    if STROKE in value:
        visible = _STRUCK.sub("", value).strip()
        if name in CONSENT_COLUMNS or (name == "id" and not visible):
            return value
        ignored.append(f"struck-out text in {name}")
        return visible or None
    if name == "consent_status":  # a formula error must deny consent, and an empty status would not
        return value
    if ("#" in value or "Err:" in value) and (formula_error := _FORMULA_ERROR.search(value)):
        ignored.append(f"{formula_error[1]} in {name}")
        value = _FORMULA_ERROR.sub("", value)
        return value if value.strip(" ;\n") else None
    return value
