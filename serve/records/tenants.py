"""Who may use the endpoint: tenants, their keys, their share and limits, and the identities granted to them."""

from __future__ import annotations

import math
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import sqlalchemy as sa

from magicid import ids
from magicid.errors import MagicIDError
from serve.database import Database, audit, former_keys, grants, jobs, shares, tenants, usage, verified
from serve.records import budget, keys
from serve.records.audit import AuditLog
from serve.records.budget import TenantBudget

ALL_TENANTS = "*"  # the owner of adapters that every tenant may use, such as styles
_SHORTEST_KEY = 32
_KEYS_RETIRED = {"keys_retired": True}  # marks the audit entries of versions that record retired keys
BELIEVED_S = 1.0  # what a process knows of a key; a removed one works this long in others than the remover's

# The tenants once for each key that opens them at a time `now`, as if it were their only one.
_BY_KEY = sa.union_all(
    sa.select(tenants),
    sa.select(*(former_keys.c.get(column.name, column) for column in tenants.c)).where(
        former_keys.c.tenant == tenants.c.name, former_keys.c.ends_at > sa.bindparam("now")
    ),
).subquery()


class TenantError(MagicIDError):
    """A tenant that cannot be added, changed or found."""


@dataclass(frozen=True)
class Tenant:
    """One user of the endpoint.

    Attributes:
        admin: may see and use everything.
        weight: share of the work while others wait too, relative to theirs.
        max_open: videos that may wait or run at once.
        grants: ids of others' identities that this tenant may use.
        gpu_seconds_per_month: of finished videos and failed ones; infinity: no bound.
        key_hash: changes with the tenant's key, which cannot be told from it.
    """

    name: str
    admin: bool
    weight: float
    max_open: int
    requests_per_minute: int
    grants: frozenset[str]
    gpu_seconds_per_month: float = math.inf
    key_hash: bytes = field(default=b"", repr=False, compare=False)


@dataclass(frozen=True)
class Revocations:
    """The access that operators have taken from a tenant name. A restart must not restore any of it.

    Attributes:
        removed: a tenant of this name was removed.
        identities: the `magicid.ids.key` of each identity whose grant was revoked.
        unrecorded_keys: an earlier version ended keys of this tenant without recording them, so any key may be one.
    """

    removed: bool
    identities: frozenset[str]
    unrecorded_keys: bool


def may_use(tenant: Tenant, identity_id: str, owner: str | None) -> bool:
    """Whether a tenant may make videos of an identity."""
    granted = ids.known_as(identity_id, tenant.grants) in tenant.grants
    return tenant.admin or owner in (tenant.name, ALL_TENANTS) or granted


class TenantStore:
    """All tenants. Each change is one transaction that includes its entry in the audit log."""

    def __init__(self, database: Database, clock: Callable[[], float] | None = None) -> None:
        self._database = database
        self._clock = clock or database.clock
        self._log = AuditLog(database, clock)
        self._lock = threading.Lock()
        self._known: dict[bytes, tuple[float, Tenant]] = {}  # by hash of the key: believed until then (monotonic)
        self._paid: dict[str, int] = {}  # requests that the bucket has been charged for and that have not come
        self._left: dict[str, tuple[float, float]] = {}  # what was in the bucket then, and when that was

    def add(
        self,
        name: str,
        *,
        key: str | None = None,
        admin: bool = False,
        weight: float = 1.0,
        max_open: int = 100,
        requests_per_minute: int = 600,
        gpu_seconds_per_month: float = math.inf,
        grants: Iterable[str] = (),
    ) -> str:
        """Add a tenant and return its key, which cannot be read again.

        What an earlier tenant of this name has left, videos and usage, is not the new one's: admins find it under
        `NAME~TIME`.

        Args:
            key: a random key made elsewhere, of 32 characters or more; None makes one.

        Raises:
            TenantError: the name is taken, or a value cannot be.
        """
        if not name or name == ALL_TENANTS or not name.isprintable():
            raise TenantError(f"{name!r} cannot be a tenant's name", "use a few printable characters")
        limits = _checked(
            name,
            weight=weight,
            max_open=max_open,
            requests_per_minute=requests_per_minute,
            gpu_seconds_per_month=gpu_seconds_per_month,
        )
        key, hashed = _hashed(name, key)
        now = self._clock()
        values = {"name": name, "admin": admin, "tokens": float(requests_per_minute), "tokens_at": now}
        try:
            with self._database.session() as connection:
                connection.execute(sa.insert(tenants).values(values | limits | hashed))
                _set_aside(connection, name, now)
                for identity_id in set(grants):
                    _grant(connection, name, identity_id)
                self._log.write("tenant.add", subject=name, connection=connection)
        except sa.exc.IntegrityError as error:
            raise TenantError(f"there is a tenant {name!r} already", "`rotate` gives it a new key") from error
        return key

    def rotate(self, name: str, *, key: str | None = None, keep_s: float = 0.0) -> str:
        """Give a tenant another key and return it. Everything else of the tenant stays.

        Args:
            key: as of `add`.
            keep_s: for so long the keys before it work beside it.

        Raises:
            TenantError: no such tenant, or the key cannot be one.
        """
        key, hashed = _hashed(name, key)
        now, its = self._clock(), former_keys.c.tenant == name
        ends_at = now + keep_s
        with self._database.session() as connection:
            _require(connection, name)
            keys.retire(connection, name)
            columns = ["tenant", *hashed, "ends_at"]
            current = sa.select(tenants.c.name, *(tenants.c[column] for column in hashed), sa.literal(ends_at))
            connection.execute(sa.insert(former_keys).from_select(columns, current.where(tenants.c.name == name)))
            connection.execute(
                sa.update(former_keys).where(its, former_keys.c.ends_at > ends_at).values(ends_at=ends_at)
            )
            connection.execute(sa.delete(former_keys).where(its, former_keys.c.ends_at <= now))
            connection.execute(sa.update(tenants).where(tenants.c.name == name).values(hashed))
            until = {"old_key_until": datetime.fromtimestamp(ends_at, UTC).isoformat(timespec="seconds")}
            self._log.write("tenant.rotate", subject=name, detail=until | _KEYS_RETIRED, connection=connection)
        self._forget()
        return key

    def admit(self, name: str, key: str) -> None:
        """Let one more key open a tenant, beside those that do, until it is rotated.

        Raises:
            TenantError: no such tenant, or the key cannot be one.
        """
        _, hashed = _hashed(name, key)
        with self._database.session() as connection:
            _require(connection, name)
            connection.execute(sa.insert(former_keys).values(tenant=name, ends_at=math.inf, **hashed))
            self._log.write("tenant.admit", subject=name, connection=connection)
        self._forget()

    def change(
        self,
        name: str,
        *,
        admin: bool | None = None,
        weight: float | None = None,
        max_open: int | None = None,
        requests_per_minute: int | None = None,
        gpu_seconds_per_month: float | None = None,
    ) -> dict[str, float | None]:
        """Change what is given of a tenant, and return it as it is kept: without a bound is None.

        Raises:
            TenantError: no such tenant, nothing is given, or a value cannot be.
        """
        values = _checked(
            name,
            weight=weight,
            max_open=max_open,
            requests_per_minute=requests_per_minute,
            gpu_seconds_per_month=gpu_seconds_per_month,
        )
        if admin is not None:
            values["admin"] = admin
        if not values:
            raise TenantError(f"nothing is given to change of tenant {name!r}", "give a value, such as weight")
        with self._database.session() as connection:
            _require(connection, name)
            connection.execute(sa.update(tenants).where(tenants.c.name == name).values(values))
            self._log.write("tenant.set", subject=name, detail=values, connection=connection)
        self._forget()
        return values

    def authenticate(self, key: str) -> Tenant | None:
        """The tenant whose key this is, as it was at most a second ago; None: nobody's."""
        if not _is_plain(key):
            return None
        name, now = keys.digest(key), time.monotonic()
        until, known = self._known.get(name, (0.0, None))
        if known is not None and now < until:
            return known
        with self._database.reading() as connection:
            query = sa.select(_BY_KEY).where(_BY_KEY.c.key_prefix == keys.prefix(key))
            for row in connection.execute(query, {"now": self._clock()}).mappings().all():
                if keys.matches(key, row):
                    found = _tenant(row, _granted(connection, row["name"]))
                    with self._lock:
                        self._known = {k: v for k, v in self._known.items() if v[0] > now}
                        self._known[name] = (now + BELIEVED_S, found)
                    return found
        return None

    def grant(self, name: str, identity_id: str) -> None:
        """Let a tenant use another's identity. Raises TenantError: no such tenant."""
        with self._database.session() as connection:
            _require(connection, name)
            if identity_id not in _granted(connection, name):
                _grant(connection, name, identity_id)
                detail = {"identity": identity_id}
                self._log.write("tenant.grant", subject=name, detail=detail, connection=connection)
        self._forget()

    def revoke(self, name: str, identity_id: str) -> None:
        """Take a grant back, if there is one. Raises TenantError: no such tenant."""
        with self._database.session() as connection:
            _require(connection, name)
            where = (grants.c.tenant == name, sa.func.lower(grants.c.identity_id) == ids.key(identity_id))
            if connection.execute(sa.delete(grants).where(*where)).rowcount:
                detail = {"identity": identity_id}
                self._log.write("tenant.revoke", subject=name, detail=detail, connection=connection)
        self._forget()

    def remove(self, name: str, *, queue: str | None = None) -> None:
        """Remove a tenant: its key stops working, its videos stay until they expire. Raises TenantError.

        Args:
            queue: what becomes of its videos that wait, for the audit log.
        """
        with self._database.session() as connection:
            _require(connection, name)
            keys.retire(connection, name)
            connection.execute(sa.delete(tenants).where(tenants.c.name == name))
            detail = ({"queue": queue} if queue else {}) | _KEYS_RETIRED
            self._log.write("tenant.remove", subject=name, detail=detail, connection=connection)
        self._forget()

    def is_retired(self, key: str) -> bool:
        """Return whether an operator has rotated this key or removed its tenant."""
        with self._database.reading() as connection:
            return _is_plain(key) and keys.is_retired(connection, key)

    def revocations(self, name: str) -> Revocations:
        """Read from the audit log which access operators have taken from a tenant name."""
        actions = ("tenant.rotate", "tenant.remove", "tenant.revoke")
        query = sa.select(audit.c.action, audit.c.detail).where(audit.c.subject == name, audit.c.action.in_(actions))
        with self._database.reading() as connection:
            entries = connection.execute(query).all()
        revoked = [detail["identity"] for action, detail in entries if action == "tenant.revoke"]
        key_changes = [detail for action, detail in entries if action != "tenant.revoke"]
        return Revocations(
            removed=any(action == "tenant.remove" for action, _ in entries),
            identities=frozenset(map(ids.key, revoked)),
            unrecorded_keys=not all(_KEYS_RETIRED.keys() <= detail.keys() for detail in key_changes),
        )

    def _forget(self) -> None:
        with self._lock:
            self._known = {}

    def list(self) -> list[Tenant]:
        """All tenants, by name."""
        with self._database.reading() as connection:
            rows = connection.execute(sa.select(tenants).order_by(tenants.c.name)).mappings().all()
            return [_tenant(row, _granted(connection, row["name"])) for row in rows]

    def viewers_of(self, name: str) -> Sequence[Tenant]:
        """Those who see a tenant's videos, once for each of their keys: it, if it is still there, and admins."""
        query = sa.select(_BY_KEY).where(sa.or_(_BY_KEY.c.name == name, _BY_KEY.c.admin))
        with self._database.reading() as connection:
            found = connection.execute(query, {"now": self._clock()}).mappings().all()
            return [_tenant(row, frozenset()) for row in found]

    def budgets(self, name: str | None) -> Sequence[TenantBudget]:
        """What a tenant may still have this month, if that is bounded; None: all whose is, by name."""
        query = sa.select(tenants.c.name, tenants.c.gpu_seconds_per_month).order_by(tenants.c.name)
        query = query.where(tenants.c.gpu_seconds_per_month.is_not(None))
        if name is not None:
            query = query.where(tenants.c.name == name)
        with self._database.reading() as connection:
            return [budget.look(connection, *row, self._clock()) for row in connection.execute(query).all()]

    def count_request(self, tenant: Tenant) -> float:
        """Count one request of a tenant against its rate, over all the endpoint's processes.

        The bucket in the database is charged for a second's worth at a time, so that not every poll writes there.

        Returns:
            0.0: go on; else the seconds until there is room for one more. A minute's worth may come at once.
        """
        with self._lock:
            if self._paid.get(tenant.name):
                self._paid[tenant.name] -= 1
                return 0.0
        rate = tenant.requests_per_minute / 60
        with self._database.session() as connection:
            query = sa.select(tenants.c.tokens, tenants.c.tokens_at).where(tenants.c.name == tenant.name)
            row = connection.execute(query.with_for_update()).first()
            if row is None:
                return 0.0  # removed since it was authenticated: its next request is refused
            now = max(self._clock(), row.tokens_at)  # clocks of several machines differ a little
            tokens = min(float(tenant.requests_per_minute), row.tokens + (now - row.tokens_at) * rate)
            charged = min(int(tokens), max(1, int(rate)))
            self._left[tenant.name] = (tokens - charged, now)
            if tokens < 1:
                return (1 - tokens) / rate
            update = sa.update(tenants).where(tenants.c.name == tenant.name)
            connection.execute(update.values(tokens=tokens - charged, tokens_at=now))
        with self._lock:
            self._paid[tenant.name] = self._paid.get(tenant.name, 0) + charged - 1
        return 0.0

    def remaining(self, tenant: Tenant) -> int:
        """How many requests a tenant may send at once, as far as this process knows."""
        most = tenant.requests_per_minute
        with self._lock:
            paid, (tokens, at) = self._paid.get(tenant.name, 0), self._left.get(tenant.name, (most, 0.0))
        return min(most, int(paid + tokens + max(0.0, self._clock() - at) * most / 60))


def _checked(name: str, **limits: float | None) -> dict[str, float | None]:
    """Those of a tenant's limits that are given, as they are kept."""
    given = {limit: value for limit, value in limits.items() if value is not None}
    for limit, value in given.items():
        if not (value > 0 and (value < math.inf or limit == "gpu_seconds_per_month")):
            raise TenantError(f"tenant {name!r}: {limit} must be a number above 0", "remove it to shut it out")
    return {limit: None if value == math.inf else value for limit, value in given.items()}


def _hashed(name: str, key: str | None) -> tuple[str, dict[str, Any]]:
    """A key, made unless it is given, and what is kept of it."""
    if key is not None and not (len(key) >= _SHORTEST_KEY and _is_plain(key)):
        raise TenantError(
            f"the key of tenant {name!r} is not {_SHORTEST_KEY} or more printable ASCII characters",
            "leave it out to have one made",
        )
    key = key or f"mid_{secrets.token_urlsafe(32)}"
    return key, keys.to_columns(key)


def _set_aside(connection: sa.Connection, name: str, now: float) -> None:
    """Give what an earlier tenant of this name has left a name of its own."""
    left = sa.select(jobs.c.id).where(jobs.c.tenant == name).order_by(jobs.c.id)  # as heartbeats lock them
    connection.execute(left.with_for_update())
    former = f"{name}~{datetime.fromtimestamp(now, UTC):%Y%m%dT%H%M%S%f}"
    for table in (jobs, shares, usage, verified):
        connection.execute(sa.update(table).where(table.c.tenant == name).values(tenant=former))


def _is_plain(key: str) -> bool:
    return key.isascii() and key.isprintable()


def _require(connection: sa.Connection, name: str) -> None:
    # The lock keeps a tenant there until the end of the transaction.
    if connection.execute(sa.select(tenants.c.name).where(tenants.c.name == name).with_for_update()).first() is None:
        raise TenantError(f"no tenant {name!r}", "list the tenants for their names")


def _grant(connection: sa.Connection, name: str, identity_id: str) -> None:
    connection.execute(sa.insert(grants).values(tenant=name, identity_id=identity_id))


def _granted(connection: sa.Connection, name: str) -> frozenset[str]:
    return frozenset(connection.execute(sa.select(grants.c.identity_id).where(grants.c.tenant == name)).scalars())


def _tenant(row: sa.RowMapping, granted: frozenset[str]) -> Tenant:
    limits = (row["weight"], row["max_open"], row["requests_per_minute"])
    per_month = math.inf if row["gpu_seconds_per_month"] is None else row["gpu_seconds_per_month"]
    return Tenant(row["name"], row["admin"], *limits, granted, per_month, row["key_hash"])
