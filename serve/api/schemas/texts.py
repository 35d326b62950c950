"""Validated string types and parsers for request fields."""

from __future__ import annotations

import json
import re
from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator, Field

_CONTROL_CODE = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")  # all except tabs and line breaks
_UNSTORABLE = re.compile(r"[\x00\ud800-\udfff]")


def _storable(text: str) -> str:
    """Reject NUL characters and lone surrogates, which databases cannot store."""
    if found := _UNSTORABLE.search(text):
        raise ValueError(f"must not contain the character U+{ord(found[0]):04X}")
    return text


def _without_control_codes(text: str) -> str:
    if found := _CONTROL_CODE.search(text):
        raise ValueError(f"must not contain the control character U+{ord(found[0]):04X}")
    return _storable(text)


Text = Annotated[str, AfterValidator(_storable)]
PLAIN = AfterValidator(_without_control_codes)
PlainText = Annotated[str, PLAIN]  # a tenant's text that operators read
Name = Annotated[Text, Field(min_length=1, max_length=300)]  # a model, identity or tenant name, or an id


def from_json(expected: str) -> BeforeValidator:
    """Return a validator that parses a field sent as JSON text. `expected` describes the value in error messages."""

    def parse(value: Any) -> Any:
        if not isinstance(value, str):
            return value
        try:
            return json.loads(value)
        except ValueError, RecursionError:
            raise ValueError(f"must be {expected}") from None

    return BeforeValidator(parse)
