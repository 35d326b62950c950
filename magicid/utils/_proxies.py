"""Keeps local traffic away from HTTP proxies, and names the proxy variable behind a failed request.

Messages name a variable but never its value, which may hold a password. Importing magicid imports this module, so each
function imports its own libraries.
"""

from __future__ import annotations

import importlib.util
import os
from urllib.parse import urlsplit

from magicid.errors import MagicIDError
from magicid.utils._tls import certificate_advice

_LOOPBACK = ("localhost", "127.0.0.1", "::1")


def variables(*schemes: str) -> list[str]:
    """Return the names of the variables that set a proxy for these schemes, or by default for any HTTP request."""
    names = [f"{scheme}_proxy" for scheme in schemes or ("http", "https", "all")]
    return [spelling for name in names for spelling in (name, name.upper()) if os.environ.get(spelling)]


def bypass_for_own_hosts(*further_hosts: str) -> None:
    """Add this machine's addresses and `further_hosts` to NO_PROXY, if a proxy is set. Child processes inherit it."""
    listed = [host for name in ("no_proxy", "NO_PROXY") for host in os.environ.get(name, "").split(",")]
    if not variables() or "*" in listed:
        return
    hosts = dict.fromkeys(filter(None, [*listed, *_LOOPBACK, *_own_addresses(), *further_hosts]))
    os.environ["no_proxy"] = os.environ["NO_PROXY"] = ",".join(hosts)


def _own_addresses() -> list[str]:
    import socket

    import psutil

    try:
        interfaces = psutil.net_if_addrs().values()
    except OSError:  # A sandbox may hide them.
        return []
    return [each.address for addresses in interfaces for each in addresses if each.family == socket.AF_INET]


def require_usable(error_class: type[MagicIDError] = MagicIDError) -> None:
    """Raise an error that names a proxy variable with which httpx cannot create a client, whatever the host."""
    import httpx

    if (os.environ.get("no_proxy") or os.environ.get("NO_PROXY")) == "*":
        return
    for scheme in ("http", "https", "all"):
        names = variables(scheme)
        if not names:
            continue
        value = os.environ[names[0]]  # The lower-case spelling wins.
        action = f"set the variable to a URL such as http://HOST:PORT, or run `unset {' '.join(names)}`"
        try:
            proxy = httpx.Proxy(value if "://" in value else f"http://{value}")
        except ValueError, httpx.InvalidURL:
            raise error_class(f"the variable {names[0]} does not hold an HTTP proxy's URL", action) from None
        if proxy.url.scheme.startswith("socks") and not importlib.util.find_spec("socksio"):
            problem = f"the SOCKS proxy in the variable {names[0]} needs the package socksio"
            raise error_class(problem, f"run `pip install socksio`, {action}")


def with_advice(url: str, action: str, error: BaseException) -> str:
    """Return the action for a request that got no response, with advice about a rejected certificate or its proxy."""
    from urllib.request import proxy_bypass

    action = certificate_advice(error) or action
    parts = urlsplit(url if "://" in url else f"http://{url}")
    names = variables(parts.scheme, "all")
    if not names or proxy_bypass(parts.hostname or ""):
        return action
    advice = f"add {parts.hostname} to NO_PROXY if the proxy cannot reach it, or correct that variable"
    return f"the request went through the proxy in {names[0]}: {advice}; otherwise {action}"
