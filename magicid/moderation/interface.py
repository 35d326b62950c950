"""The interface that every moderation backend implements."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from PIL import Image

from magicid.errors import MagicIDError

_MISCONFIGURED = "moderation_misconfigured"  # The code of a `ModerationUnavailable` that waiting cannot end.


class ModerationUnavailable(MagicIDError):
    """The content was not checked, so it must not be used. A later attempt may succeed."""


class Moderator(Protocol):
    """Checks content. The methods are thread-safe, and they raise ModerationUnavailable if they cannot decide."""

    def check_text(self, text: str) -> str | None:
        """Return the category for which the text is blocked, or None if it is allowed."""

    def check_images(self, images: Sequence[Image.Image]) -> str | None:
        """Return the category for which one of these RGB images is blocked, or None if all are allowed."""
