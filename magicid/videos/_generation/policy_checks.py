"""Prepares texts, photos and frames for the moderators of a policy, and calls them.

The endpoint's API process imports this module, so the image decoders and classifiers are imported on first use.
"""

from __future__ import annotations

import html
import logging
import threading
import unicodedata
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from magicid.errors import MagicIDError, ModerationUnavailable, PhotoError
from magicid.recipe import Identities
from magicid.videos.moderation import policy
from magicid.videos.moderation.interface import Moderator
from magicid.videos.moderation.turns import Turns

_LONGEST_PX = 1024  # Classifiers see a few hundred pixels, and services limit the size of a request.
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class PhotoFinding:
    """The result of moderating an uploaded file. Both fields are None if the photo is allowed.

    Attributes:
        category: The category for which the photo is blocked.
        decoding_error: The `PhotoError` code of a file that could not be decoded, and therefore was not checked.
    """

    category: str | None = None
    decoding_error: str | None = None


class PolicyChecks:
    """The `ContentChecks` that run in this process.

    The policy and its classifiers are loaded by the first check. If that fails, every later check tries again.

    Args:
        location: The policy's path or URL.
        photo_limits: The limits on the files that are decoded.
    """

    def __init__(self, location: str, photo_limits: Identities) -> None:
        self._location = location
        self._photo_limits = photo_limits
        self._moderators: list[Moderator] = []
        self._loading = threading.Lock()
        self._decoding = Turns()  # A decoded photo can take hundreds of megabytes.

    def check_text(self, text: str) -> str | None:
        """Return the category for which the text is blocked, or None. Raises ModerationUnavailable."""
        readings = _readings(text)
        return self._first_category(lambda moderator: next(filter(None, map(moderator.check_text, readings)), None))

    def check_photo(self, data: bytes) -> PhotoFinding:
        """Check a photo as training would see it: upright, in sRGB and without metadata.

        Raises:
            ModerationUnavailable: The photo was not checked.
        """
        from magicid.people.images.photos import MAX_CHECKED_PIXELS, decode_photo

        try:
            with self._decoding.take():
                image = _downscaled(decode_photo(data, "the photo", self._photo_limits, MAX_CHECKED_PIXELS))
        except PhotoError as error:
            return PhotoFinding(decoding_error=error.code)
        return PhotoFinding(self._first_category(lambda moderator: moderator.check_images([image])))

    def check_frames(self, frames: NDArray[np.uint8]) -> str | None:
        """Return the category for which a frame of (F, H, W, 3) is blocked, or None. Raises ModerationUnavailable."""
        images = [_downscaled(frame) for frame in frames]
        return self._first_category(lambda moderator: moderator.check_images(images))

    def _first_category(self, check: Callable[[Moderator], str | None]) -> str | None:
        try:
            with self._loading:
                self._moderators = self._moderators or _load_moderators(self._location)
            return next(filter(None, map(check, self._moderators)), None)
        except MagicIDError as error:
            raise ModerationUnavailable(error.problem, error.action) from error
        except Exception as error:  # A library's message may quote the content.
            problem = f"a moderation classifier failed with {type(error).__name__}"
            raise ModerationUnavailable(problem, "check that transformers can load and run its folder") from error


def _load_moderators(location: str) -> list[Moderator]:
    """Return the policy's moderators. Local ones come first, so that content that they block is sent nowhere."""
    loaded = policy.load(location)
    moderators: list[Moderator] = []
    if loaded.text or loaded.image:
        from magicid.videos.moderation.classifiers import ClassifierModerator

        moderators.append(ClassifierModerator(loaded))
    if loaded.service:
        from magicid.videos.moderation.service import ServiceModerator

        moderators.append(ServiceModerator(loaded.service, has_image_rules=bool(loaded.image)))
    for kind in loaded.unchecked:
        _log.warning("the moderation policy does not check %s", kind)
    return moderators


def _readings(text: str) -> list[str]:
    """Undo spellings that a video model reads but a classifier may not, such as `c&#97;t` and full-width letters.

    An invisible character may split a word or separate two words, so a text that has any gets both readings.
    """
    import ftfy

    repaired = html.unescape(html.unescape(ftfy.fix_text(text)))  # Wan's pipeline cleans its prompts in this way.
    normalized = unicodedata.normalize("NFKC", repaired)
    invisible = [ord(character) for character in normalized if unicodedata.category(character) == "Cf"]
    return list(dict.fromkeys(normalized.translate(dict.fromkeys(invisible, filler)) for filler in ("", " ")))


def _downscaled(pixels_HWC: NDArray[np.uint8]) -> Image.Image:
    image = Image.fromarray(pixels_HWC)
    image.thumbnail((_LONGEST_PX, _LONGEST_PX))
    return image
