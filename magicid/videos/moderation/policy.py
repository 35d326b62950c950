"""The operator's moderation policy, a TOML file. docs/reference/moderation.md describes its keys."""

from __future__ import annotations

import tomllib
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from magicid import storage
from magicid.errors import RecipeError

Category = Annotated[str, Field(pattern=r"^[\w /.-]{1,64}$")]
Threshold = Annotated[float, Field(gt=0, le=1)]


class _Table(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class Rule(_Table):
    """Blocks content if a local classifier gives its labels a score of at least `threshold`.

    Attributes:
        model: The classifier's location: a folder, an object-store URL or `hf://OWNER/NAME`.
        source: The Hugging Face Hub repository that `magicid models fetch` downloads into `model`.
        category: The name under which a rejection is reported.
        labels: Labels of the classifier. Their probabilities are added, except that a multi-label classifier's highest
            one counts.
        hypotheses: Statements about a text, for a zero-shot (natural language inference) classifier. The text is paired
            with each one, and the highest score counts. `labels` is then the model's label for entailment.
    """

    model: str = Field(min_length=1)
    source: str = Field("", pattern=r"^([\w.-]+/[\w.-]+(@\S+)?)?$")
    category: Category
    labels: list[str] = Field(min_length=1)
    threshold: Threshold = 0.5
    hypotheses: list[Annotated[str, Field(min_length=1, max_length=200)]] = []


class Service(_Table):
    """A service with OpenAI's `/v1/moderations` interface.

    Attributes:
        url: The API's base URL, which usually ends in `/v1`.
        model: The model to request. If empty, the service chooses.
        text, images: Whether the service checks this kind of content.
        thresholds: The score at which each category blocks. If empty, the service's own `flagged` decides.
        timeout_s: The seconds to wait for one response, and before that for the service's rate limit.
        max_parallel: The most requests that one process sends at a time.
    """

    url: str = Field(pattern=r"^https?://\S+$")
    model: str = ""
    text: bool = True
    images: bool = True
    thresholds: dict[Category, Threshold] = {}
    timeout_s: float = Field(10, gt=0, le=40)
    max_parallel: int = Field(4, ge=1)


class Policy(_Table):
    """The rules for text and for images, and an optional service. Content must pass all of them."""

    text: list[Rule] = []
    image: list[Rule] = []
    service: Service | None = None

    @property
    def unchecked(self) -> list[str]:
        """The kinds of content, out of `text` and `images`, that nothing in this policy checks."""
        rules = {"text": self.text, "images": self.image}
        return [kind for kind in rules if not rules[kind] and not getattr(self.service, kind, False)]

    @model_validator(mode="after")
    def _checks_something(self) -> Policy:
        if len(self.unchecked) == 2:
            raise ValueError("it checks neither text nor images")
        if any(rule.hypotheses for rule in self.image):
            raise ValueError("only [[text]] rules can have hypotheses")
        return self


def load(location: str) -> Policy:
    """Read a policy from a local path or an fsspec URL.

    Raises:
        RecipeError: The file is not a valid policy.
        StorageError: The file cannot be read.
    """
    name = f"the moderation policy {storage.public_name(location)}"
    action = "docs/reference/moderation.md describes the format, and cluster/moderation.toml is an example"
    try:
        return Policy.model_validate(tomllib.loads(storage.read_bytes(location).decode("utf-8-sig")))
    except ValidationError as error:
        first = error.errors()[0]
        parts = (name, ".".join(map(str, first["loc"])), first["msg"].removeprefix("Value error, "))
        raise RecipeError(": ".join(filter(None, parts)), action) from error
    except ValueError as error:
        raise RecipeError(f"{name} is not TOML: {error}", action) from error
