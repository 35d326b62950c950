"""Hash and compare API keys, and record the retired keys: those that were rotated or whose tenant was removed.

Only a salted hash of a key is stored. Keys are long and random, so one round of SHA-256 is enough.

A reviewer's key is stored under a marked prefix, which is the only record of that role. Releases up to 0.9.0 do not
know the role. They never find such a key, so a rollback cannot turn it into an ordinary tenant's key.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from typing import Any

import sqlalchemy as sa

from serve.tables import former_keys, retired_keys, tenants

_PREFIX_LENGTH = 12  # characters that are stored in the clear to find a key's row; too few to reveal the key
_REVIEWER_MARK = "reviewer-only:"  # longer than a prefix, so that no unmarked prefix can start with it


def prefix(key: str, *, reviewer: bool = False) -> str:
    """Return the first characters of an API key, which are stored unhashed so that the key's row can be found."""
    return (_REVIEWER_MARK if reviewer else "") + key[:_PREFIX_LENGTH]


def prefixes(key: str) -> list[str]:
    """Return the prefixes under which an API key may be stored."""
    return [prefix(key), prefix(key, reviewer=True)]


def is_reviewer(row: sa.RowMapping) -> bool:
    """Return whether a row stores a reviewer's key."""
    return bool(row["key_prefix"].startswith(_REVIEWER_MARK))


def digest(key: str, salt: bytes = b"") -> bytes:
    """Return the SHA-256 of a salted key."""
    return hashlib.sha256(salt + key.encode()).digest()


def to_columns(key: str, *, reviewer: bool = False) -> dict[str, Any]:
    """Return the database column values for an API key: its prefix, a new random salt and its salted hash."""
    salt = secrets.token_bytes(16)
    return {"key_prefix": prefix(key, reviewer=reviewer), "key_salt": salt, "key_hash": digest(key, salt)}


def matches(key: str, row: sa.RowMapping) -> bool:
    """Return whether a row stores this key. The comparison takes constant time."""
    return hmac.compare_digest(digest(key, row["key_salt"]), row["key_hash"])


def retire(connection: sa.Connection, tenant: str) -> None:
    """Record all of a tenant's keys as retired, so that a server restart cannot accept them again.

    Call this in the transaction that replaces or removes the keys.
    """
    names = retired_keys.c.keys()
    for table, owner in ((tenants, tenants.c.name), (former_keys, former_keys.c.tenant)):
        is_new = table.c.key_hash.not_in(sa.select(retired_keys.c.key_hash))
        query = sa.select(*(table.c[name] for name in names)).where(owner == tenant, is_new)
        connection.execute(sa.insert(retired_keys).from_select(names, query))


def is_retired(connection: sa.Connection, key: str) -> bool:
    """Return whether an operator has rotated this key or removed its tenant."""
    query = sa.select(retired_keys).where(retired_keys.c.key_prefix.in_(prefixes(key)))
    return any(matches(key, row) for row in connection.execute(query).mappings().all())
