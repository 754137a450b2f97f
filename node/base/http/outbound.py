"""The timeouts, retries and proxies of requests to registries and webhooks.

`NO_PROXY` has the syntax that Docker accepts. httpx's own parser is not used, because it does not match IPv4 ranges and
rejects IPv6 ranges.
"""

import ipaddress
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC
lazy from email.utils import parsedate_to_datetime

lazy import httpx

from node.base.errors import NodeError

CONNECT_TIMEOUT_S = 10.0
"""The time to connect to any of a host's addresses."""
READ_TIMEOUT_S = 60.0
RETRYABLE_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504})


class InvalidProxy(NodeError):
    """The proxy's URL cannot be used. The message omits the URL, which can contain a password."""

    def __init__(self) -> None:
        super().__init__(
            "the proxy in the agent's environment is not valid. "
            "Set HTTPS_PROXY and HTTP_PROXY to a URL such as http://proxy:3128"
        )


def open_client(context: ssl.SSLContext, proxy: str) -> httpx.AsyncClient:
    """Return a client that follows no redirects. `proxy` comes from `proxy_for`. Raises InvalidProxy."""
    timeout = httpx.Timeout(CONNECT_TIMEOUT_S, read=READ_TIMEOUT_S)
    try:
        return httpx.AsyncClient(verify=context, timeout=timeout, proxy=proxy or None, trust_env=False)
    except ValueError, ImportError, httpx.InvalidURL:
        raise InvalidProxy from None


def requested_delay_s(response: httpx.Response) -> float | None:
    """Return the shortest delay before a retry that the server accepts, or None if a retry will not help."""
    if response.status_code not in RETRYABLE_STATUSES:
        return None
    return retry_after_s(response.headers.get("retry-after", ""), response.headers.get("date", "")) or 0.0


def retry_after_s(value: str, date: str = "") -> float | None:
    """Parse a Retry-After header, which is a number or a date, into seconds. Return None if it is neither.

    `date` is the response's Date header. It is the reference time, because the server's clock may differ from the
    local one.
    """
    if value.isdigit() and value.isascii():
        return float(value[:9])
    until_s = _unix_s(value)
    now_s = _unix_s(date)
    if until_s is None:
        return None
    return max(0.0, until_s - (time.time() if now_s is None else now_s))


def _unix_s(date: str) -> float | None:
    """Parse an HTTP date, or return None. All three formats are in UTC, although one omits the time zone."""
    try:
        timestamp = parsedate_to_datetime(date)
        return timestamp.replace(tzinfo=timestamp.tzinfo or UTC).timestamp()
    except ValueError, OverflowError:
        return None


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
