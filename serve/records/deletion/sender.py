"""The sender of a request to take an item down or to lift that, and the rules for their authority."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass


@dataclass(frozen=True)
class Sender:
    """The tenant that sent a request, whether its key was an admin's, and the request's id."""

    tenant: str
    admin: bool
    request_id: str

    def acts_for(self, tenant: str | None) -> bool:
        """Return whether the sender may take down a tenant's items, and lift the take-downs that this tenant sent."""
        return self.admin or self.tenant == tenant

    def may_delete(self, owners: Collection[str]) -> bool:
        """Return whether the sender may take down a person with these owners, or their photos."""
        return self.admin or set(owners) == {self.tenant}
