"""Moderation by any service with OpenAI's `/v1/moderations` interface."""

from __future__ import annotations

import base64
import io
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import httpx
from PIL import Image
from pydantic import BaseModel, Field, FiniteFloat, StrictBool, ValidationError

from magicid.moderation.interface import ModerationUnavailable
from magicid.moderation.policy import Category, Service

KEY_VARIABLE = "MAGICID_MODERATION_API_KEY"
_PARALLEL_REQUESTS = 8
_ACTION = f"check the service, the policy's [service] table and ${KEY_VARIABLE}"


class _Result(BaseModel):
    flagged: StrictBool
    categories: dict[Category, bool | None] = {}
    category_scores: dict[str, FiniteFloat | None] = {}


class _Response(BaseModel):
    results: list[_Result] = Field(min_length=1)


class ServiceModerator:
    """The `Moderator` for a policy's `service`. Any response other than a well-formed result counts as an outage."""

    def __init__(self, service: Service) -> None:
        self._service = service
        key = os.environ.get(KEY_VARIABLE, "").strip()
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        self._client = httpx.Client(base_url=service.url, headers=headers, timeout=service.timeout_s)

    def check_text(self, text: str) -> str | None:
        """Return the category for which the text is blocked, or None. Raises ModerationUnavailable."""
        return self._check(text) if self._service.text else None

    def check_images(self, images: Sequence[Image.Image]) -> str | None:
        """Return the category for which one of these RGB images is blocked, or None. Raises ModerationUnavailable."""
        if not self._service.images:
            return None
        with ThreadPoolExecutor(_PARALLEL_REQUESTS) as pool:  # A service need not accept several images at once.
            return next(filter(None, pool.map(self._check_image, images)), None)

    def _check_image(self, image: Image.Image) -> str | None:
        file = io.BytesIO()
        image.save(file, "JPEG", quality=90)
        url = f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"
        return self._check([{"type": "image_url", "image_url": {"url": url}}])

    def _check(self, content: object) -> str | None:
        body = {"input": content} | ({"model": self._service.model} if self._service.model else {})
        # The library's messages can quote the content or the URL's password, so they are left out of the errors.
        try:
            response = self._client.post("moderations", json=body)
        except httpx.HTTPError as error:
            problem = f"the moderation service cannot be reached: {type(error).__name__}"
            raise ModerationUnavailable(problem, _ACTION) from None
        if not response.is_success:
            raise ModerationUnavailable(f"the moderation service returned the status {response.status_code}", _ACTION)
        try:
            results = _Response.model_validate_json(response.content).results
        except ValidationError:
            raise ModerationUnavailable("the moderation service's response holds no valid result", _ACTION) from None
        return next(filter(None, map(self._category, results)), None)

    def _category(self, result: _Result) -> str | None:
        """Return the blocking category with the highest score, or None if the result allows the content."""
        scores = {name: score for name, score in result.category_scores.items() if score is not None}
        if thresholds := self._service.thresholds:
            if missing := sorted(thresholds.keys() - scores.keys()):
                raise ModerationUnavailable(f"the moderation service returned no score for {missing[0]!r}", _ACTION)
            blocking = [name for name, threshold in thresholds.items() if scores[name] >= threshold]
        elif result.flagged:
            blocking = [name for name, is_flagged in result.categories.items() if is_flagged] or ["flagged"]
        else:
            return None
        return max(blocking, key=lambda name: scores.get(name, 0.0), default=None)
