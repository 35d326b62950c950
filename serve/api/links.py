"""Links to a video's content that need no key, for players such as `<video src>`: signed, and short-lived.

A link is bound to the video, to the key that it was shown to, and to its end. Nothing is kept of it: it ends with the
video, with the key, or by itself.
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
from serve.database import secrets as kept
from serve.records.tenants import Tenant

_NAME = "links"
_SAME_S = 1800  # for as long a video's link stays the same, so that a page that polls need not load it again


class Links:
    """Makes and checks links. The secret that signs them is made once, and kept in the database for all processes."""

    def __init__(self, database: Database, clock: Callable[[], float] | None = None) -> None:
        self._database, self._clock = database, clock or database.clock

    def query(self, video_id: str, tenant: Tenant) -> str:
        """What makes a link of the address of a video's content; it holds for half an hour to an hour."""
        expires = (int(self._clock()) // _SAME_S + 2) * _SAME_S
        return urlencode({"expires": expires, "signature": self._signature(video_id, tenant, expires)})

    def holder(self, video_id: str, expires: int, signature: str, tenants: Iterable[Tenant]) -> Tenant | None:
        """Whose link this is, among these tenants; None: nobody's, or its time is over."""
        if expires <= self._clock():
            return None
        for tenant in tenants:
            if hmac.compare_digest(self._signature(video_id, tenant, expires).encode(), signature.encode()):
                return tenant
        return None

    def _signature(self, video_id: str, tenant: Tenant, expires: int) -> str:
        about = f"{video_id} {expires} ".encode() + tenant.key_hash  # another key of the same tenant has another seal
        return hmac.new(self._secret, about, hashlib.sha256).hexdigest()

    @cached_property
    def _secret(self) -> bytes:
        with self._database.session() as connection:
            self._database.exclusively(connection, "secrets")
            found = connection.execute(sa.select(kept.c.value).where(kept.c.name == _NAME)).scalar()
            if found is None:
                found = secrets.token_bytes(32)
                connection.execute(sa.insert(kept).values(name=_NAME, value=found))
            return bytes(found)
