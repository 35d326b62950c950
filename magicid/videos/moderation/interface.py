"""The interface that every moderation backend implements."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from PIL import Image


class Moderator(Protocol):
    """Checks content. The methods are thread-safe, and they raise ModerationUnavailable if they cannot decide."""

    def check_text(self, text: str) -> str | None:
        """Return the category for which the text is blocked, or None if it is allowed."""

    def check_images(self, images: Sequence[Image.Image]) -> str | None:
        """Return the category for which one of these RGB images is blocked, or None if all are allowed."""
