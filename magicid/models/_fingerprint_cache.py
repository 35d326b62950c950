"""Remembers the fingerprints of the models that this process has read."""

from __future__ import annotations

from functools import lru_cache

from magicid.models import fingerprint

cached_fingerprint = lru_cache(maxsize=8)(fingerprint.of_model)
