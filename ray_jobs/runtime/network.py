"""This node's name and network interface, both derived from the address by which Ray knows the node."""

from __future__ import annotations

import os

import psutil
import ray

from magicid.operations._node_check import node_name


def this_node() -> str:
    """Return this node's name for messages."""
    return node_name(ray.util.get_node_ip_address() if ray.is_initialized() else "")


def use_node_interface() -> None:
    """Make gloo use the interface of the node's address, unless GLOO_SOCKET_IFNAME is set.

    gloo would announce the address of the host's name, which Debian and Ubuntu map to 127.0.1.1.
    """
    address = ray.util.get_node_ip_address()
    for interface, addresses in psutil.net_if_addrs().items():
        if any(each.address == address for each in addresses):
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
