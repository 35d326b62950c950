"""Name the masks that users put beside their photos: the mask of `1.jpg` is `1-masklabel.png`, as in OneTrainer."""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Sequence

from magicid.runs.directory import MASK_SUFFIX
from magicid.storage import public_name

RENAME_ACTION = f"put each mask beside its photo, as NAME{MASK_SUFFIX}"
_OTHER_TOOLS_NAME = re.compile(r"(?<![a-z])(masks?|masklabel|matte)(?![a-z])", re.IGNORECASE)
_log = logging.getLogger(__name__)


def is_mask(location: str) -> bool:
    """Return whether a file is named like a mask."""
    return location.endswith(MASK_SUFFIX)


def is_other_tools_mask(name: str) -> bool:
    """Return whether a file is named like a mask that is not read, such as `ada/1_mask.png` or `masks/1.png`."""
    return not is_mask(name) and bool(_OTHER_TOOLS_NAME.search(name))


def mask_location(photo: str) -> str:
    """Return where a photo's mask would be, or "" for a web address, whose server may answer any guessed name."""
    return "" if photo.lower().startswith(("http://", "https://")) else posixpath.splitext(photo)[0] + MASK_SUFFIX


def warn_of_unused_masks(files: Sequence[str]) -> None:
    """Warn about the masks among one person's files that belong to none of the other files."""
    masks = set(filter(is_mask, files))
    if masks and (unused := masks - set(map(mask_location, files))):
        _log.warning(
            "%d masks are not used, such as %s; put NAME%s beside the photo NAME in a folder, bucket or zip archive",
            len(unused),
            public_name(min(unused)),
            MASK_SUFFIX,
        )
