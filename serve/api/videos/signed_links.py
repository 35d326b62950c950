"""Short-lived signed links that download a video without an API key, for players such as `<video src>`.

The signature covers the video id, the API key that obtained the link, and the expiry time. Links are not stored. A link
stops working when it expires, when its video is deleted, or when its API key becomes invalid.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Callable, Iterable
from functools import cached_property
from urllib.parse import urlencode

import sqlalchemy as sa

from serve.database import Database
from serve.records.tenants import Tenant
from serve.tables import secrets as secrets_table

_SECRET_NAME = "links"
_STABLE_S = 1800  # a link stays the same for this long, so that a polling page does not reload the video


class Links:
    """Creates and verifies signed links. The signing secret is generated once and shared through the database."""

    def __init__(self, database: Database, clock: Callable[[], float] | None = None) -> None:
        self._database = database
        self._clock = clock or database.clock

    def query(self, video_id: str, tenant: Tenant) -> str:
        """Return the query string of a signed link to a video, valid for 30 to 60 minutes."""
        expires = (int(self._clock()) // _STABLE_S + 2) * _STABLE_S
        return urlencode({"expires": expires, "signature": self._signature(video_id, tenant, expires)})

    def holder(self, video_id: str, expires: int, signature: str, tenants: Iterable[Tenant]) -> Tenant | None:
        """Return the tenant in `tenants` that the link was issued to. Return None if the link is invalid or expired."""
        if expires <= self._clock():
            return None
        for tenant in tenants:
            if hmac.compare_digest(self._signature(video_id, tenant, expires).encode(), signature.encode()):
                return tenant
        return None

    def _signature(self, video_id: str, tenant: Tenant, expires: int) -> str:
        payload = f"{video_id} {expires} ".encode() + tenant.key_hash  # rotating the key invalidates the link
        return hmac.new(self._secret, payload, hashlib.sha256).hexdigest()

    @cached_property
    def _secret(self) -> bytes:
        with self._database.session() as connection:
            self._database.exclusively(connection, "secrets")
            secret = connection.execute(
                sa.select(secrets_table.c.value).where(secrets_table.c.name == _SECRET_NAME)
            ).scalar()
            if secret is None:
                secret = secrets.token_bytes(32)
                connection.execute(sa.insert(secrets_table).values(name=_SECRET_NAME, value=secret))
            return bytes(secret)
