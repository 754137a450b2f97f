"""Choose the HTTP proxy for a registry request from the standard environment variables.

`NO_PROXY` has the syntax that Docker accepts. httpx's own parser is not used, because it does not match IPv4 ranges and
rejects IPv6 ranges.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from contextlib import suppress


def proxy_for(scheme: str, host: str, port: int | None, environment: Mapping[str, str]) -> str:
    """Return the URL of the proxy for a request, or "" for a direct connection. `port` is None if it is the default."""

    def variable(name: str) -> str:
        return (environment.get(name) or environment.get(name.upper(), "")).strip()

    proxy = variable(f"{scheme}_proxy") or variable("all_proxy")
    port = port or (443 if scheme == "https" else 80)
    exceptions = variable("no_proxy").lower().replace(",", " ").split()
    if not proxy or any(_matches(pattern, host.lower().rstrip("."), port) for pattern in exceptions):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _matches(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of `NO_PROXY` covers a host. Host names are not resolved to match a range."""
    name = entry.rpartition("://")[2]
    only_port = ""
    if name.startswith("["):
        name, _, only_port = name.removeprefix("[").partition("]:")
    elif name.count(":") == 1:  # With more colons, it is an IPv6 address without a port.
        name, _, only_port = name.partition(":")
    if only_port not in ("", str(port)):
        return False
    name = name.replace("]", "").rstrip("./")
    with suppress(ValueError):  # Either the entry or the host is a name.
        return ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False)
    if name.startswith(("*.", ".")):
        return host.endswith(name.removeprefix("*"))
    return name in ("*", host) or host.endswith(f".{name}")
