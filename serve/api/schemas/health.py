"""The bodies of the health and readiness checks."""

from __future__ import annotations

from typing import Literal

from pydantic import BaseModel, Field

from serve.api.schemas.fields import constant


class Health(BaseModel):
    """Confirmation that the API accepts requests."""

    status: Literal["ok"] = constant("ok")


class Ready(BaseModel):
    """Confirmation that the endpoint can generate videos, either now or after it starts a replica on demand."""

    status: Literal["ready"] = constant("ready")
    replicas: int = Field(description="The number of running GPU replicas.")
    detail: str | None = Field(None, description="An explanation if the endpoint is ready without any replica.")
