"""Carries TCP connections between the test's process and a host, which have no route to each other."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from threading import Thread


@contextmanager
def relay(listener: socket.socket, new_socket: Callable[[], socket.socket], target: tuple[str, int]) -> Iterator[None]:
    """Connect each client of a bound socket to `target`, through a socket from `new_socket`."""

    def serve(client: socket.socket) -> None:
        with suppress(OSError), client, new_socket() as server:
            server.connect(target)
            Thread(target=_copy, args=(client, server), daemon=True).start()
            _copy(server, client)

    def accept() -> None:
        with suppress(OSError):  # The listener was shut down.
            while True:
                Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    with listener:
        listener.listen()
        Thread(target=accept, daemon=True).start()
        try:
            yield
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def _copy(source: socket.socket, destination: socket.socket) -> None:
    with suppress(OSError):
        destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            destination.sendall(data)
    with suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)
