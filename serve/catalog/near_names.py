"""Suggest the model that a client probably meant when a name does not exist."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable

_MAX_FUZZY_CANDIDATES = 10_000  # fuzzy matching is slow, so larger catalogs get only exact matches
_MAX_COMPARED_CHARS = 64  # longer names are truncated for fuzzy matching


def nearest(requested: str, base: str, identities: Iterable[str]) -> str | None:
    """Return the model name that is most similar to `requested`, or None if no name is similar.

    For example, `ada`, `Face-World:Ada`, `face-world/ada` and `face-world:adda` all return `face-world:ada`.
    """
    known = {identity.casefold(): f"{base}:{identity}" for identity in identities}
    *prefix, name = re.split("[:/]", requested.partition("@")[0].casefold())
    if not prefix:
        known[base.casefold()] = base
    if name in known:
        return known[name]
    matches = (
        difflib.get_close_matches(name[:_MAX_COMPARED_CHARS], known, 1) if len(known) <= _MAX_FUZZY_CANDIDATES else []
    )
    return known[matches[0]] if matches else None
