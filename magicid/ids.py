"""Compares identity ids. Case is ignored, because ADA and ada would be the same folder on some file systems."""

from __future__ import annotations

from collections.abc import Collection


def key(identity_id: str) -> str:
    """Return the form of an id that is equal for all spellings of it."""
    return identity_id.lower()


def known_as(identity_id: str, known: Collection[str]) -> str:
    """Return the spelling that `known` has for an id, or the id itself if it is not known."""
    if identity_id in known:
        return identity_id
    return next((spelling for spelling in known if key(spelling) == key(identity_id)), identity_id)


def as_number(identity_id: str) -> str:
    """Return an id such as 0007 without its leading zeros, as older versions read it from a sheet; otherwise ""."""
    return identity_id.lstrip("0") if identity_id.isdecimal() and identity_id.startswith("0") else ""
