"""The bodies of error responses."""

from __future__ import annotations

from pydantic import BaseModel, Field

from serve.records.rejections import Stage


class ModerationDetails(BaseModel):
    """The fields that an object has only if its `code` is `moderation_blocked`."""

    stage: Stage | None = Field(
        None, description="Only with `moderation_blocked`: what was rejected.", exclude_if=lambda value: value is None
    )
    category: str | None = Field(
        None,
        description="Only with `moderation_blocked`: the category of the operator's policy.",
        exclude_if=lambda value: value is None,
    )


class ErrorDetail(ModerationDetails):
    """The details of a rejected or failed request."""

    message: str = Field(description="A description of the problem and the next action.")
    type: str = Field(description="The error category of the OpenAI API, such as `invalid_request_error`.")
    param: str | None = Field(description="The field or parameter that caused the error, if any.")
    code: str | None = Field(description="A machine-readable code, such as `model_not_found`.")


class ErrorBody(BaseModel):
    """The body of every error response."""

    error: ErrorDetail = Field(description="The details of the error.")
