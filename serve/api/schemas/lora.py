"""The `lora` field of a video request, which holds one adapter with its strength, or a list of them."""

from __future__ import annotations

import re
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Discriminator, Field, Tag, model_validator

from serve.api.schemas.texts import Name, from_json

_ONE, _SEVERAL = FORMS = ("one lora", "several loras")  # union tags, which pydantic includes in error locations
_PATH = re.compile(r"[/\\]|\.safetensors$", re.IGNORECASE)


class Lora(BaseModel):
    """The adapter of a person or a style, and its strength."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)

    name: Name | None = Field(
        None,
        description="`<identity>` or `<identity>@<version or alias>` from GET /v1/models. File paths are not "
        "accepted. If the name is omitted, `scale` applies to the identity in `model`.",
    )
    scale: float = Field(1.0, ge=0, le=2, description="The adapter's strength. 1 is the strength it was trained at.")

    @model_validator(mode="before")
    @classmethod
    def _reject_paths(cls, value: Any) -> Any:
        if not isinstance(value, dict):
            raise ValueError('must be an object such as {"name": "ada", "scale": 0.8}')
        name = value.get("name")
        if set(value) - set(cls.model_fields) or (isinstance(name, str) and _PATH.search(name)):
            raise ValueError("accepts only `name` (an identity from GET /v1/models, not a path) and `scale`")
        return {field: item for field, item in value.items() if item is not None}


class UsedLora(BaseModel):
    """An adapter that a video uses. It can be sent unchanged in the `lora` field of a new request."""

    name: str = Field(description="The adapter, as `<identity>@<version>`.")
    scale: float = Field(description="The adapter's strength.")


Loras = Annotated[
    Annotated[Lora, Tag(_ONE)] | Annotated[list[Lora], Tag(_SEVERAL)],
    Discriminator(lambda value: _SEVERAL if isinstance(value, list) else _ONE),
    from_json('JSON such as {"name": "ada", "scale": 0.8}, or a list of these'),
]


def flatten_any_of(schema: dict[str, Any]) -> None:
    """Flatten the JSON schema of `Loras | None` into a single `anyOf`, which client generators expect."""
    forms, null = schema["anyOf"]
    schema["anyOf"] = [*forms["oneOf"], null]
