"""A relay on the loopback interface that can fall silent or slow down, as a network can."""

from __future__ import annotations

import math
import socket
import threading
import time
from contextlib import suppress


class Relay:
    """Forwards `port` to `target`, which is a port or the path of a Unix socket. Use it in a `with` block.

    Attributes:
        budget: The bytes that still pass. Afterwards, every socket stays open, but nothing is forwarded or read.
        bytes_per_s: The speed of each connection.
    """

    def __init__(self, target):
        self.target = target
        self.budget = math.inf
        self.bytes_per_s = math.inf
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        self.port = self._listener.getsockname()[1]
        self._sockets = [self._listener]
        self._closed = threading.Event()

    def __enter__(self):
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._closed.set()
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def cut(self, after_bytes=0):
        self.budget = after_bytes

    def heal(self):
        self.budget = math.inf

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                is_path = isinstance(self.target, str)
                server = socket.socket(socket.AF_UNIX if is_path else socket.AF_INET)
                self._sockets += [client, server]
                server.connect(self.target if is_path else ("127.0.0.1", self.target))
                for ends in ((client, server), (server, client)):
                    threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source, sink):
        with suppress(OSError):
            while True:
                data = source.recv(1 << 16)
                while self.budget <= 0:
                    if self._closed.wait(0.05):
                        return
                if not data:
                    sink.shutdown(socket.SHUT_WR)
                    return
                self.budget -= len(data)
                sink.sendall(data)
                time.sleep(len(data) / self.bytes_per_s)
