"""The route that describes a request's API key and user, so that a page can show only what the key can do."""

from __future__ import annotations

from typing import Literal

from fastapi import APIRouter
from pydantic import BaseModel, Field

from serve.api.call import AuthorizedForReview
from serve.api.schemas.fields import constant

router = APIRouter(tags=["operation"])


class Caller(BaseModel):
    """The sender of a request, as the endpoint sees it."""

    object: Literal["caller"] = constant("caller")
    key_name: str = Field(description="The name of the API key's tenant.")
    role: str = Field(description="`tenant`, `reviewer` or `admin`. More may be added.")
    signed_on_user: str | None = Field(description="The user whom a sign-on proxy named in `user_header`, or null.")
    public_url: str | None = Field(description="The endpoint's address for programs, if the operator has set it.")


@router.get("/v1/caller")
def retrieve_caller(call: AuthorizedForReview) -> Caller:
    """Return the name and role of this request's API key, and the signed-on user who is recorded beside it."""
    tenant = call.tenant
    return Caller(
        key_name=tenant.name,
        role="reviewer" if tenant.reviewer else "admin" if tenant.admin else "tenant",
        signed_on_user=call.signed_on_user,
        public_url=call.context.settings.public_url or None,
    )
