"""An admin tenant, who may use every adapter."""

from __future__ import annotations

from serve.records.tenants import Tenant

ADMIN = Tenant("root", True, weight=1, max_open=9, requests_per_minute=9, grants=frozenset())
