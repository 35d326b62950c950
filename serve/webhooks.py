"""Sends a signed webhook when a video or a training ends, and retries until it is acknowledged.

Signatures follow the Standard Webhooks specification. Each message is written to the `outbox` table in the same
transaction that ends its video or training (`serve.records.events`). A message may arrive more than once, always with
the same `webhook-id`. Each attempt is signed with the secrets that its tenant has then.

A client chooses the URL, so the sender guards against server-side request forgery. It resolves the host name itself,
checks every address, and connects to a checked address, which defeats DNS rebinding. It ignores redirects and proxies.
"""

from __future__ import annotations

import asyncio
import base64
import ipaddress
import logging
import socket
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property

import httpx
import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError
from standardwebhooks.webhooks import Webhook

import magicid
from magicid.errors import MagicIDError, RecipeError, StorageError
from magicid.utils._causes import causes
from serve.database import Database
from serve.name_lookup import NameLookup
from serve.records.webhook_secrets import PREFIX, WebhookSecrets
from serve.settings import ServeSettings
from serve.tables import enrolments, jobs, outbox

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
AddressPolicy = Callable[[Address], bool]

# Seconds between attempts. A message is dropped if the attempt after the last delay fails. The first delay is longer
# than an attempt's timeout.
BACKOFF_S = (30.0, 300.0, 1800.0, 7200.0, 18000.0, 36000.0, 36000.0)
_ATTEMPT_S = 10.0
_MAX_PER_TENANT = 32  # The maximum number of messages per tenant in one round.
_MIN_SECRET_BYTES = 24  # Bytes, as Standard Webhooks requires.
_GONE = 410  # In Standard Webhooks, this status means that the receiver wants no further attempts.
_GLOBAL_UNICAST = ipaddress.IPv6Network("2000::/3")
_NAT64 = ipaddress.IPv6Network("64:ff9b::/96")
_log = logging.getLogger("magicid.serve")


class WebhookError(MagicIDError):
    """A webhook URL is invalid, or points to an address that the server must not call."""


@dataclass(frozen=True)
class _Message:
    id: str
    job_id: str
    tenant: str
    url: str
    body: str
    attempts: int


@dataclass(frozen=True)
class _Failure:
    """Why an attempt failed. The reason is logged, so it holds no part of the URL, which may contain a token."""

    reason: str
    is_final: bool = False


def is_public(address: Address) -> bool:
    """Return whether an address is public, which excludes loopback, private and cloud-internal addresses."""
    if isinstance(address, ipaddress.IPv6Address):
        inner = address.ipv4_mapped or address.sixtofour
        if address in _NAT64:
            inner = ipaddress.IPv4Address(int(address) & 0xFFFFFFFF)
        if inner is not None:
            return is_public(inner)
        if address.teredo is not None or address not in _GLOBAL_UNICAST:
            return False
    return address.is_global and not (address.is_multicast or address.is_reserved)


def address_policy(settings: ServeSettings) -> AddressPolicy:
    """Return a function that says whether webhooks may be sent to an IP address.

    Public addresses are allowed. Loopback addresses are allowed only if `webhooks_to_this_machine_for_development` is
    set.
    """
    allow_loopback = settings.webhooks_to_this_machine_for_development
    return lambda address: is_public(address) or (allow_loopback and address.is_loopback)


def check_url(url: str, *, policy: AddressPolicy = is_public) -> None:
    """Validate a webhook URL as far as that is possible without a DNS lookup.

    Raises:
        WebhookError: The URL is not http(s), contains credentials, or names an address that the policy rejects.
    """
    host = _parse(url).host.rstrip(".").lower()
    if host == "localhost" or host.endswith(".localhost"):
        host = "127.0.0.1"  # These names always mean the loopback address.
    try:  # This parses every notation of an address, such as 127.1 and 0x7f000001.
        entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror, UnicodeError:
        return  # The host is a name, which is resolved when a message is sent.
    _check_addresses([str(entry[4][0]) for entry in entries], policy)


class WebhookSender:
    """Sends the pending webhooks in the database's `outbox` table, and retries those that fail.

    Args:
        secret: The shared secret, which signs for tenants without their own: at least 24 bytes in base64, with or
            without the prefix `whsec_`. It is None if there is none.
        policy: Returns whether an address may be called.
        backoff_s: The seconds between attempts. Each must be longer than `attempt_s`.
        attempt_s: The timeout of a whole attempt, in seconds.

    Raises:
        RecipeError: The secret is invalid.
    """

    def __init__(
        self,
        database: Database,
        secret: str | None,
        *,
        policy: AddressPolicy = is_public,
        backoff_s: Sequence[float] = BACKOFF_S,
        attempt_s: float = _ATTEMPT_S,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self._shared_key = None if secret is None else _secret_bytes(secret)
        self._secrets = WebhookSecrets(database, clock)
        self._tls = httpx.create_ssl_context(trust_env=False)
        self._database = database
        self._policy = policy
        self._names = NameLookup()
        self._backoff_s = tuple(backoff_s)
        self._attempt_s = attempt_s
        self._clock = clock or database.clock

    def start_sending(self) -> list[Future[bool]]:
        """Start sending the webhooks that are due, and return one future for each.

        A future resolves to True if the receiver acknowledged the webhook.

        Several processes may call this at once.
        """
        messages = self._claim_due()
        keys = self._secrets.signing_keys({each.tenant for each in messages}, self._shared_key) if messages else {}
        deliveries = (self._deliver(message, keys[message.tenant]) for message in messages)
        return [asyncio.run_coroutine_threadsafe(delivery, self._loop) for delivery in deliveries]

    def deliver(self) -> int:
        """Send the webhooks that are due, and return how many were acknowledged. Blocks for up to about `attempt_s`."""
        return sum(sent.result() for sent in self.start_sending())

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, name="webhooks", daemon=True).start()
        return loop

    def _claim_due(self) -> list[_Message]:
        """Return the webhooks that are due, after scheduling each one's next attempt in the database.

        Scheduling the retry first ensures that it happens even if this process dies while sending.

        The number of messages is limited per tenant, so that a slow receiver does not delay other tenants.
        """
        now = self._clock()
        oldest_first = (outbox.c.due_at, outbox.c.id)
        tenant = sa.func.coalesce(jobs.c.tenant, enrolments.c.tenant, outbox.c.job_id)
        with_tenant = outbox.outerjoin(jobs, jobs.c.id == outbox.c.job_id)
        with_tenant = with_tenant.outerjoin(enrolments, enrolments.c.identity_id == outbox.c.job_id)
        place = sa.func.row_number().over(partition_by=tenant, order_by=oldest_first).label("place")
        due = sa.select(outbox.c.id, place).select_from(with_tenant).where(outbox.c.due_at <= now)
        ranked = due.subquery()
        chosen = outbox.c.id.in_(sa.select(ranked.c.id).where(ranked.c.place <= _MAX_PER_TENANT))
        query = sa.select(outbox, tenant.label("tenant")).select_from(with_tenant)
        query = query.where(chosen, outbox.c.due_at <= now).order_by(*oldest_first)
        messages = []
        with self._database.session() as connection:
            for row in connection.execute(query.with_for_update(of=outbox, skip_locked=True)).all():
                wait = self._backoff_s[min(row.attempts, len(self._backoff_s) - 1)]
                values = {"attempts": row.attempts + 1, "due_at": now + wait}
                connection.execute(sa.update(outbox).where(outbox.c.id == row.id).values(values))
                messages.append(_Message(row.id, row.job_id, row.tenant, row.url, row.body, row.attempts + 1))
        return messages

    async def _deliver(self, message: _Message, keys: Sequence[bytes]) -> bool:
        """Send a webhook and return whether it was acknowledged.

        The webhook is removed from the `outbox` table unless it will be retried.
        """
        # Redirects and proxies from the environment are disabled, because both would bypass the address check.
        async with httpx.AsyncClient(
            verify=self._tls, follow_redirects=False, trust_env=False, timeout=self._attempt_s
        ) as client:
            failure = await self._send(client, message, keys)
        if failure:
            details = (message.job_id, message.attempts, failure.reason)
            if not failure.is_final and message.attempts <= len(self._backoff_s):
                _log.info("webhook of job %s, attempt %d: %s", *details)
                return False
            _log.warning("webhook of job %s given up after %d attempts: %s", *details)
        await asyncio.to_thread(self._remove, message)
        return failure is None

    def _remove(self, message: _Message) -> None:
        try:
            with self._database.session() as connection:
                connection.execute(sa.delete(outbox).where(outbox.c.id == message.id))
        except (StorageError, SQLAlchemyError) as error:
            _log.warning("webhook of job %s may be sent again: %s", message.job_id, type(error).__name__)

    async def _send(self, client: httpx.AsyncClient, message: _Message, keys: Sequence[bytes]) -> _Failure | None:
        """Try once to send a webhook. Return None if it was acknowledged, and otherwise why it failed."""
        if not keys:
            return _Failure("its tenant has no webhook secret, and the setting webhook_secret is empty")
        try:
            async with asyncio.timeout(self._attempt_s):
                status = await self._post(client, message, keys)
        except WebhookError as error:
            return _Failure(error.problem, is_final=True)
        except (httpx.HTTPError, OSError, ValueError) as error:  # TimeoutError is an OSError
            return _Failure(_describe(error))
        if httpx.codes.is_success(status):
            return None
        hint = ", and redirects are not followed: use the final URL" if httpx.codes.is_redirect(status) else ""
        return _Failure(f"the receiver returned status {status}{hint}", is_final=status == _GONE)

    async def _post(self, client: httpx.AsyncClient, message: _Message, keys: Sequence[bytes]) -> int:
        url = _parse(message.url)
        now = datetime.fromtimestamp(self._clock(), UTC)
        headers = {
            "host": url.netloc.decode("ascii"),
            "content-type": "application/json",
            "user-agent": f"magicid/{magicid.__version__}",
            "webhook-id": message.id,
            "webhook-timestamp": str(int(now.timestamp())),
            "webhook-signature": " ".join(Webhook(key).sign(message.id, now, message.body) for key in keys),
        }
        sni = {"sni_hostname": url.raw_host.decode("ascii")}  # TLS verifies the certificate against the name.
        addresses = await self._names.addresses(message.tenant, url.host)
        _check_addresses(addresses, self._policy)
        for place, address in enumerate(addresses):
            request = client.build_request(
                "POST", url.copy_with(host=address), content=message.body, headers=headers, extensions=sni
            )
            try:
                response = await client.send(request, stream=True)
            except httpx.ConnectError:
                if place == len(addresses) - 1:
                    raise
            else:
                await response.aclose()  # The response body is not needed.
                return response.status_code
        raise AssertionError("a name that resolves has an address")


def _describe(error: BaseException) -> str:
    """Name a network error and its root cause, such as a refused connection or an invalid certificate."""
    _, *earlier = causes(error, with_context=True)
    roots = [type(cause).__name__ for cause in earlier if isinstance(cause, OSError)]
    return type(error).__name__ + (f" ({roots[-1]})" if roots else "")


def _parse(url: str) -> httpx.URL:
    try:
        parsed = httpx.URL(url)
        host = parsed.host  # Accessing the host decodes it, which fails for invalid punycode.
        parsed.raw_host.decode("ascii").encode("idna")  # This rejects labels that are invalid in a host name.
    except (httpx.InvalidURL, UnicodeError) as error:
        raise WebhookError("the webhook's URL cannot be read", "use http://HOST/PATH or https://HOST/PATH") from error
    if parsed.scheme not in ("http", "https") or not host:
        raise WebhookError("the webhook's URL is not http or https", "use http://HOST/PATH or https://HOST/PATH")
    if parsed.port is not None and not 0 < parsed.port < 1 << 16:
        raise WebhookError(f"the webhook's URL has port {parsed.port}", "use a port from 1 to 65535")
    if parsed.userinfo:
        raise WebhookError("the webhook's URL holds a user or password", "check the message's signature instead")
    return parsed


def _check_addresses(addresses: Sequence[str], policy: AddressPolicy) -> None:
    for address in addresses:
        # Strip an IPv6 scope such as %eth0. Scoped addresses are link-local, so the policy rejects them anyway.
        if not policy(ipaddress.ip_address(address.split("%")[0])):
            raise WebhookError("the webhook's URL leads to an address that is not public", "use a public server")


def _secret_bytes(secret: str) -> bytes:
    text = secret.removeprefix(PREFIX)
    try:
        key = base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
    except ValueError:
        key = b""
    if len(key) < _MIN_SECRET_BYTES:
        raise RecipeError(
            f"endpoint setting webhook_secret is not base64 of {_MIN_SECRET_BYTES} bytes or more",
            'generate one with: python -c "import base64, secrets; '
            "print('whsec_' + base64.b64encode(secrets.token_bytes(32)).decode())\"",
        )
    return key
