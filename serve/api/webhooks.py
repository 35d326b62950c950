"""The route that rotates a tenant's webhook secret, and the description of the events in the OpenAPI document."""

from __future__ import annotations

from typing import Annotated, Literal

from fastapi import APIRouter, Header, Response
from pydantic import BaseModel, ConfigDict, Field

from serve.api.call import Authorized
from serve.api.errors import ApiError
from serve.api.schemas.events import EVENTS
from serve.api.schemas.fields import constant
from serve.records.webhook_secrets import DEFAULT_KEEP_DAYS, MAX_EARLIER_SECRETS, TooManySecrets

_DAY_S = 86400

router = APIRouter(tags=["webhooks"])


class RotateWebhookSecret(BaseModel):
    """The body of POST /v1/webhook-secret/rotate."""

    model_config = ConfigDict(extra="forbid")

    keep_seconds: int = Field(
        DEFAULT_KEEP_DAYS * _DAY_S,
        ge=0,
        le=365 * _DAY_S,
        description=f"How long the earlier secrets still sign each event. The default is {DEFAULT_KEEP_DAYS} days. At "
        f"most {MAX_EARLIER_SECRETS} earlier secrets can be in use at once.",
    )


class WebhookSecret(BaseModel):
    """A tenant's new webhook secret."""

    object: Literal["webhook_secret"] = constant("webhook_secret")
    secret: str = Field(description="The secret, which starts with `whsec_`. It cannot be retrieved again.")
    previous_until: int = Field(description="When the previous secret stops signing, in Unix seconds.")


@router.post("/v1/webhook-secret/rotate")
def rotate_webhook_secret(call: Authorized, body: RotateWebhookSecret | None = None) -> WebhookSecret:
    """Give this key's tenant a new webhook secret of its own, and return it.

    The previous secret, which at first is the endpoint's shared one, also signs each event until `previous_until`.
    Give your receivers the new secret before then, and they reject no event.
    """
    if not call.has_webhooks():  # Only the operator decides whether the endpoint sends requests to other servers.
        raise ApiError(
            403, "webhooks_disabled", "webhooks are not set up on this server: ask the operator for a secret"
        )
    keep_s = (body or RotateWebhookSecret()).keep_seconds
    try:
        rotation = call.context.webhook_secrets.rotate(call.tenant.name, keep_s, call.audit_log)
    except TooManySecrets as error:
        raise ApiError(400, "invalid_value", str(error), param="keep_seconds") from None
    return WebhookSecret(secret=rotation.secret, previous_until=int(rotation.previous_until))


def describe_events(webhooks: APIRouter) -> None:
    """Add each event to an app's `webhooks`, as the request that its receiver gets. Nothing calls these functions."""
    responses: dict[int | str, dict[str, str]] = {410: {"description": "The event is not sent again."}}
    for name, (model, description) in EVENTS.items():

        def receive(
            event: BaseModel,
            webhook_id: Annotated[str, Header(description="The event's `id`.")],
            webhook_timestamp: Annotated[int, Header(description="The time of this attempt, in Unix seconds.")],
            webhook_signature: Annotated[
                str, Header(description="One signature for each secret in use, separated by spaces.")
            ],
        ) -> None: ...

        receive.__annotations__["event"] = model
        webhooks.add_api_route(
            name,
            receive,
            methods=["POST"],
            summary=name,
            description=description,
            operation_id=name.replace(".", "_"),
            response_class=Response,
            response_description="Any 2xx status acknowledges the event.",
            responses=responses,
        )
