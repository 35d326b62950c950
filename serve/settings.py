"""How an endpoint is set up: typed, unknown keys refused; `serve run serve.app:app recipe=...` fills it."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError, ValidationInfo, field_validator, model_validator

from magicid.errors import RecipeError
from serve.middleware.cross_origin import check_origin
from serve.middleware.proxy import MAX_BODY_BYTES

SECRET_VARIABLE = "MAGICID_WEBHOOK_SECRET"
API_CPUS, DISPATCHER_CPUS = 0.2, 0.1  # what their processes ask of Ray


class ServeSettings(BaseModel):
    """Settings of the endpoint. Locations are local paths or fsspec URLs; `data` holds what has none of its own."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    recipe: str = Field("face-world", description="a shipped recipe or a .toml file: base model and sampling")
    base: str = Field("", description="the base model's name in model names; empty: the recipe's name")
    adapters: str = Field("runs/demo", description="run directory whose adapters/ are served")
    data: str = Field("runs/serve", description="folder for the records and clips that have no location of their own")
    database: str = Field("", description="SQLAlchemy URL; empty: SQLite in `data`")
    clips: str = Field("", description="where videos are kept; empty: in `data`")

    max_batch: int = Field(4, ge=1, description="Videos that one replica denoises together. The default is 1 on a GPU.")
    cache_bytes: int = Field(
        2 << 30,
        ge=1,
        description="Bytes of adapters that one replica keeps in memory; those of a single video may exceed it. If not "
        "given, it is lowered when the GPU requires it.",
    )
    max_replicas: int = Field(1, ge=1)
    min_replicas: int = Field(0, ge=0)
    api_replicas: int = Field(1, ge=1, description="processes of the HTTP API; with two, one answers while one starts")
    replica_cpus: float = Field(0.5, ge=0)
    replica_gpus: float = Field(0, ge=0)
    compiler: str = Field(
        "",
        description="backend of torch.compile for the denoiser, such as inductor; empty: not compiled. Only `eager` "
        "was tried. Set either this or the recipe's `backbone.compile`",
    )
    threads: int = Field(1, ge=0, description="torch threads of a replica; 0: torch's default")
    idle_s: float = Field(300, ge=0, description="a replica without work is stopped after this")
    drain_s: float = Field(60, gt=0, description="replicas are added until the queue would be done in this time")
    shutdown_s: float = Field(3600, gt=0, description="a replica that stops may finish its videos for this long")

    max_queued: int = Field(1000, ge=1, description="open jobs of all tenants; above: 429")
    max_body_bytes: int = Field(64 << 10, ge=1 << 10, le=MAX_BODY_BYTES)
    max_frames: int = Field(0, ge=0, description="0: the recipe's")
    max_steps: int = Field(100, ge=1)
    lease_s: float = Field(30, gt=0, description="a replica that is silent for this long has lost its jobs")
    max_attempts: int = Field(5, ge=1)
    dedupe_s: float = Field(
        60, ge=0, description="a POST that says it is a retry is the equal one before, if so recent"
    )
    retention_s: float = Field(7 * 24 * 3600, gt=0, description="a finished video is kept for this long")
    allowed_origins: str = Field(
        "",
        description="sites whose pages may call the endpoint, such as https://app.example.com, with commas between; "
        "empty: its own page only",
    )
    public_url: str = Field(
        "",
        pattern=r"^(https?://[^\s/?#]+[^\s?#]*)?$",
        description="the endpoint's address for clients, for the links it gives; empty: the one that a request names",
    )
    webhook_secret: str = Field("", description="signs webhooks; empty: webhook_url is refused", repr=False)
    webhooks_to_this_machine_for_development: bool = Field(
        False, description="webhooks may also go to 127.0.0.1 and ::1, to try them; never where others have keys"
    )
    certificate: str = Field(
        "", description="PEM file with the chain that signs provenance; empty: self-made in `data`"
    )
    private_key: str = Field("", description="PEM file of its key")
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR"] = "INFO"
    log_prompts: bool = Field(False, description="write prompts to the logs")

    @model_validator(mode="before")
    @classmethod
    def _one_video_per_gpu(cls, values: Any) -> Any:
        """A single clip of a real model keeps a GPU busy, so a batch would only take more memory."""
        with suppress(AttributeError, TypeError, ValueError):  # the field's own validation reports these
            if float(values.get("replica_gpus", 0)):
                return {"max_batch": 1, **values}
        return values

    @field_validator("allowed_origins")
    @classmethod
    def _check_origins(cls, value: str) -> str:
        return ",".join(check_origin(part.strip()) for part in value.split(",") if part.strip())

    @field_validator("min_replicas")
    @classmethod
    def _check_replicas(cls, value: int, given: ValidationInfo) -> int:
        if value > given.data.get("max_replicas", value):
            raise ValueError(f"{value} are more than max_replicas={given.data['max_replicas']}: raise that too")
        return value

    @property
    def database_url(self) -> str:
        """The database, with its default."""
        return self.database or f"sqlite:///{Path(self.data).absolute() / 'records.sqlite'}"

    @property
    def clips_location(self) -> str:
        """Where videos are kept, with its default."""
        return self.clips or f"{self.data.rstrip('/')}/clips"


def load(values: dict[str, Any]) -> ServeSettings:
    """Settings from strings or values; without a webhook secret among them, $MAGICID_WEBHOOK_SECRET is taken.

    Raises:
        RecipeError: naming the key.
    """
    if secret := os.environ.get(SECRET_VARIABLE):
        values = {"webhook_secret": secret, **values}
    try:
        return ServeSettings.model_validate(values)
    except ValidationError as error:
        first = error.errors()[0]
        key = ".".join(str(part) for part in first["loc"])
        known = ", ".join(ServeSettings.model_fields)
        problem = first["msg"].removeprefix("Value error, ")
        raise RecipeError(f"endpoint setting {key}: {problem}", f"known settings: {known}") from error
