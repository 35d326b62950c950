"""Resolves host names for webhooks, so that one tenant's slow name server does not delay another tenant.

`getaddrinfo` blocks its thread and cannot be cancelled, so asyncio's shared thread pool is not used for it.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections import defaultdict
from concurrent.futures import Future

_THREADS_PER_TENANT = 8


class NameLookup:
    """Runs DNS lookups in threads, with a limit on the threads per tenant. Use an instance from one event loop only."""

    def __init__(self) -> None:
        self._slots: defaultdict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(_THREADS_PER_TENANT))
        self._running: dict[tuple[str, str], asyncio.Future[list[str]]] = {}

    async def addresses(self, tenant: str, host: str) -> list[str]:
        """Return a host's IP addresses.

        If one tenant asks for the same host several times at once, the calls share one lookup. Results are not cached.

        Raises:
            OSError: The name cannot be resolved.
        """
        key = (tenant, host)
        slots = self._slots[tenant]
        if key not in self._running:
            await slots.acquire()
            if key in self._running:  # another call started the lookup during the wait
                slots.release()
            else:
                self._running[key] = asyncio.wrap_future(_look_up_in_thread(host))
                self._running[key].add_done_callback(lambda _: self._finish(key))
        return await asyncio.shield(self._running[key])  # after a timeout, the thread still occupies its slot

    def _finish(self, key: tuple[str, str]) -> None:
        self._running.pop(key).exception()  # asyncio would log the error if all callers have timed out
        self._slots[key[0]].release()


def _look_up_in_thread(host: str) -> Future[list[str]]:
    """Start a DNS lookup and return its future. It runs in a daemon thread, so it cannot delay the process's exit."""
    result: Future[list[str]] = Future()

    def look_up() -> None:
        try:
            result.set_result([str(entry[4][0]) for entry in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)])
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=look_up, name="name-lookup", daemon=True).start()
    return result
