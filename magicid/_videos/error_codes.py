"""Names the cause of a failed video with one of the endpoint's error codes."""

from __future__ import annotations

from magicid._videos.request import GENERATION_FAILED, LIKENESS_UNKNOWN, PEOPLE_NOT_FOUND, PHOTO_REJECTED, VideoRejected
from magicid.backbones.people import PeopleNotFound
from magicid.errors import AdapterError, IdentityError, PhotoError, RewardError

_CODES = {  # The first matching class decides.
    PhotoError: PHOTO_REJECTED,
    PeopleNotFound: PEOPLE_NOT_FOUND,
    RewardError: LIKENESS_UNKNOWN,
    IdentityError: "not_consented",
    AdapterError: "adapter_unusable",
}


def error_code(error: Exception, default: str = GENERATION_FAILED) -> str:
    """Return the code of the error that ended a video, or `default` if its class has no code of its own."""
    if isinstance(error, VideoRejected):
        return error.code
    return next((code for kind, code in _CODES.items() if isinstance(error, kind)), default)
