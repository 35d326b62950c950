"""Moderation by any service with OpenAI's `/v1/moderations` interface."""

from __future__ import annotations

import base64
import hashlib
import io
import logging
import os
import threading
from collections.abc import Sequence

import httpx
from PIL import Image
from pydantic import BaseModel, Field, FiniteFloat, StrictBool, ValidationError

from magicid.errors import MODERATION_MISCONFIGURED, ModerationUnavailable
from magicid.utils import _proxies
from magicid.videos.moderation.policy import Category, Service
from magicid.videos.moderation.throttle import Throttle

KEY_VARIABLE = "MAGICID_MODERATION_API_KEY"
_MAX_UNFINISHED = 1024
_WRONG_KEY_OR_URL = (401, 403, 404)
_ACTION = f"check the service, the policy's [service] table and ${KEY_VARIABLE}"
_log = logging.getLogger(__name__)


class _Result(BaseModel):
    flagged: StrictBool
    categories: dict[Category, bool | None] = {}
    category_scores: dict[str, FiniteFloat | None] = {}
    category_applied_input_types: dict[str, list[str] | None] | None = None


class _Response(BaseModel):
    results: list[_Result] = Field(min_length=1)


class ServiceModerator:
    """The `Moderator` for a policy's `service`. Any response other than a well-formed result counts as an outage.

    Args:
        has_image_rules: Whether local classifiers check images too. If not, an image is reported as unchecked when the
            service applies none of the policy's categories to it.
    """

    def __init__(self, service: Service, *, has_image_rules: bool = False) -> None:
        self._service = service
        self._has_image_rules = has_image_rules
        self._throttle = Throttle(service.max_parallel)
        self._unfinished: dict[bytes, int] = {}  # From the hash of a list of images to the number that have passed.
        self._lock = threading.Lock()
        self._has_warned = False
        key = os.environ.get(KEY_VARIABLE, "").strip()
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        _proxies.require_usable()
        self._client = httpx.Client(base_url=service.url, headers=headers, timeout=service.timeout_s)

    def check_text(self, text: str) -> str | None:
        """Return the category for which the text is blocked, or None. Raises ModerationUnavailable."""
        return self._check(text) if self._service.text else None

    def check_images(self, images: Sequence[Image.Image]) -> str | None:
        """Return the category for which one of these RGB images is blocked, or None.

        The images are sent one at a time, because a service need not accept several at once.

        Raises:
            ModerationUnavailable: An image was not checked. A later call with the same images continues with that one.
        """
        if not self._service.images:
            return None
        key = b"".join(hashlib.sha256(b"%d:%b" % (image.width, image.tobytes())).digest() for image in images)
        for index in range(self._unfinished.get(key, 0), len(images)):
            if category := self._check_image(images[index]):
                return category
            with self._lock:
                self._unfinished.pop(key, None)
                if index + 1 < len(images):
                    self._unfinished[key] = index + 1
                if len(self._unfinished) > _MAX_UNFINISHED:
                    del self._unfinished[next(iter(self._unfinished))]
        return None

    def _check_image(self, image: Image.Image) -> str | None:
        file = io.BytesIO()
        image.save(file, "JPEG", quality=90)
        url = f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"
        return self._check([{"type": "image_url", "image_url": {"url": url}}])

    def _check(self, content: object) -> str | None:
        body = {"input": content} | ({"model": self._service.model} if self._service.model else {})
        # The library's messages can quote the content or the URL's password, so they are left out of the errors.
        try:
            response = self._throttle.send(lambda: self._client.post("moderations", json=body), self._service.timeout_s)
        except httpx.HTTPError as error:
            problem = f"the moderation service cannot be reached: {type(error).__name__}"
            raise ModerationUnavailable(problem, _proxies.with_advice(self._service.url, _ACTION, error)) from None
        if not response.is_success:
            problem = f"the moderation service returned the status {response.status_code}"
            failure = ModerationUnavailable(problem, _ACTION)
            failure.code = MODERATION_MISCONFIGURED if response.status_code in _WRONG_KEY_OR_URL else ""
            raise failure
        try:
            results = _Response.model_validate_json(response.content).results
        except ValidationError:
            raise ModerationUnavailable("the moderation service's response holds no valid result", _ACTION) from None
        category = next(filter(None, map(self._category, results)), None)
        if not category and not isinstance(content, str):
            self._require_image_categories(results[0])
        return category

    def _require_image_categories(self, result: _Result) -> None:
        """Warn of thresholds that did not apply to an image. Raise ModerationUnavailable if nothing checked it."""
        applied = result.category_applied_input_types or {}
        wanted = self._service.thresholds or applied
        skipped = sorted(name for name in wanted if name in applied and "image" not in (applied[name] or ()))
        if not skipped:
            return
        problem = f"the moderation service does not check images for {skipped}"
        if len(skipped) == len(wanted) and not self._has_image_rules:
            action = "add a threshold that applies to images or an [[image]] rule to the policy, or set images = false"
            raise ModerationUnavailable(problem, action)
        if self._service.thresholds and not self._has_warned:
            self._has_warned = True
            _log.warning("%s, so these thresholds apply only to text", problem)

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
