"""Hosts on one bridge, whose links a test can cut."""

from __future__ import annotations

import compileall
import secrets
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

from tests.hosts.host import NAMESPACES, ROOT, SYSTEM_PATH, Host, hold_namespaces
from tests.hosts.ray_nodes import RAY_ENVIRONMENT
from tests.hosts.relay import relay
from tests.programs import find_system_program

SUBNET = "10.213.0"


def missing_requirement() -> str:
    """Return why this process cannot start hosts, or "" if it can."""
    if not shutil.which("unshare") or subprocess.run(["unshare", *NAMESPACES, "true"], capture_output=True).returncode:
        return "separate hosts need the right to create namespaces: run this test as root"
    if not all(map(find_system_program, ("ip", "nft"))):
        return "separate hosts need iproute2 and nftables: run .ci/install-programs"
    return ""


@cache
def _compile_project() -> None:
    """Store the bytecode, which each process on a host would otherwise compile from the read-only checkout."""
    for package in ("magicid", "ray_jobs", "serve"):
        compileall.compile_dir(ROOT / package, quiet=2)


class Network(ExitStack):
    """A context manager that holds hosts. It skips the test if this process cannot start any.

    Args:
        shared: Folders that all hosts can write at the same path, like a network file system.
        own_name_is_loopback: Map each host's own name to 127.0.1.1, as the installers of Debian and Ubuntu do.

    Attributes:
        environment: Further environment variables for the hosts that are added from now on.
    """

    def __init__(self, *shared: Path, own_name_is_loopback: bool = True) -> None:
        if reason := missing_requirement():
            pytest.skip(reason)
        super().__init__()
        _compile_project()
        self.hosts: list[Host] = []
        self.environment = {**RAY_ENVIRONMENT, "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
        self._shared = [path.resolve() for path in shared]
        self._own_name_is_loopback = own_name_is_loopback
        self._disks = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="hosts-", dir="/tmp")))
        self._switch = hold_namespaces(["--net"], ["ip link add switch type bridge", "ip link set switch up"])
        self.callback(self._switch.communicate)

    def add(self, name: str) -> Host:
        """Start a host and connect it. Its interface is eth0."""
        number = len(self.hosts) + 1
        host = Host(name, f"{SUBNET}.{number}", self._disks / name, self._shared)
        self.callback(host.holder.communicate)
        host.environment |= self.environment
        self.hosts.append(host)
        link = f"ip link add port{number} type veth peer name eth0 netns {host.holder.pid}"
        link += f"; ip link set port{number} master switch up"
        on_switch = ["nsenter", f"--target={self._switch.pid}", "-n", "sh", "-ec"]
        subprocess.run([*on_switch, link], env={"PATH": SYSTEM_PATH}, check=True)
        host.run(f"ip address add {host.address}/24 dev eth0 && ip link set eth0 up")
        own_address = "127.0.1.1" if self._own_name_is_loopback else host.address
        lines = ["127.0.0.1 localhost\n", f"{own_address} {name}\n"]
        for other in self.hosts[:-1]:
            lines.append(f"{other.address} {other.name}\n")
            with (other.disk / "hosts").open("a") as file:
                file.write(f"{host.address} {name}\n")
        (host.disk / "hosts").write_text("".join(lines))
        return host

    def cut(self, host: Host, others: Sequence[Host] = ()) -> None:
        """Drop the packets between a host and the others, by default all. Neither side gets an error or a reset."""
        chain = "add table ip cut; add chain ip cut input { type filter hook input priority 0; }"
        others = others or [other for other in self.hosts if other is not host]
        for receiver, senders in [(host, others), *((other, [host]) for other in others)]:
            rules = "; ".join(f"add rule ip cut input ip saddr {sender.address} drop" for sender in senders)
            receiver.run(f"nft '{chain}; {rules}'")

    def heal(self) -> None:
        """Undo all cuts."""
        for host in self.hosts:
            host.run("nft 'add table ip cut; delete table ip cut'")

    def forward(self, host: Host, port: int, address: str = "") -> int:
        """Return a loopback port of the test's process that leads to `address:port`, like `ssh -L` through the host.

        The address is by default the host's own, which no cut affects.
        """
        listener = socket.create_server(("127.0.0.1", 0))
        self.enter_context(relay(listener, host.socket, (address or host.address, port)))
        return listener.getsockname()[1]

    def expose(self, host: Host, port: int) -> None:
        """Offer a server on the test's loopback interface at the same port of a host, like `ssh -R`."""
        listener = host.socket()
        listener.bind((host.address, port))
        self.enter_context(relay(listener, socket.socket, ("127.0.0.1", port)))
