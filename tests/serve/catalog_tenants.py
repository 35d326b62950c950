"""An admin and two ordinary tenants, as the catalogue sees them."""

from __future__ import annotations

from serve.records.tenants import Tenant


def tenant(name: str = "studio", admin: bool = False, grants: tuple[str, ...] = ()) -> Tenant:
    return Tenant(name, admin, weight=1, max_open=9, requests_per_minute=9, grants=frozenset(grants))


STUDIO, RIVAL, ADMIN = tenant(), tenant("rival"), tenant("root", admin=True)
