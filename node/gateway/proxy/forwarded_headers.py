"""Build the `X-Forwarded-*` and `Forwarded` (RFC 7239) headers, which identify the original client.

Some applications read one kind and some the other. In `Forwarded`, some use the first protocol and some the last. Both
kinds are therefore generated from whichever the reverse proxy sent, and `Forwarded` names the protocol and host only
once, in the client's element.
"""

import re

from node.base.http.messages import Fields

_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+", re.ASCII)
_PAIR = re.compile(rf'({_TOKEN.pattern})=(?:"((?:[^"\\]|\\.)*)"|([^\s;,"]+))', re.ASCII)
"""Matches NAME=VALUE. The groups are the name, a quoted value and an unquoted value."""


def origin_lines(trusted: Fields, address: str, host: str) -> list[str]:
    """Return the header lines that describe the original client to a container.

    `trusted` holds the headers of a trusted reverse proxy, and is empty for other senders. `address` is the source of
    this connection, and `host` is the requested host.
    """
    pairs = _pairs(trusted.get("forwarded"))
    visitors = _words(trusted.get("x-forwarded-for")) or [_address(node) for node in pairs.get("for", ())]
    proto = trusted.get("x-forwarded-proto") or pairs.get("proto", ["http"])[0]
    host = trusted.get("x-forwarded-host") or pairs.get("host", [host])[0]
    client, *proxies = [*visitors, address]
    client_element = f"for={_value(_node(client))};host={_quoted(_first(host))};proto={_value(_first(proto))}"
    proxy_elements = [f"for={_value(_node(proxy))}" for proxy in proxies]
    return [
        "X-Forwarded-For: " + ", ".join([client, *proxies]),
        f"X-Forwarded-Proto: {proto}",
        f"X-Forwarded-Host: {host}",
        "Forwarded: " + ", ".join([client_element, *proxy_elements]),
    ]


def _pairs(forwarded: str) -> dict[str, list[str]]:
    """Parse a `Forwarded` header into the values of each parameter."""
    pairs: dict[str, list[str]] = {}
    for name, quoted, plain in _PAIR.findall(forwarded):
        unescaped = re.sub(r"\\(.)", r"\1", quoted)
        pairs.setdefault(name.lower(), []).append(unescaped or plain)
    return pairs


def _words(text: str) -> list[str]:
    return [word for word in map(str.strip, text.split(",")) if word]


def _first(text: str) -> str:
    """Return the first element of a comma-separated header, which comes from the proxy nearest to the client."""
    return text.partition(",")[0].strip()


def _address(node: str) -> str:
    """Convert a `Forwarded` node to the `X-Forwarded-For` form, without port and brackets."""
    if node.startswith("["):
        return node[1:].partition("]")[0]
    return node.partition(":")[0]


def _node(address: str) -> str:
    """Convert an address, which may include a port, to the `Forwarded` form."""
    if address.count(":") > 1 and not address.startswith("["):
        return f"[{address}]"
    return address


def _value(text: str) -> str:
    return text if _TOKEN.fullmatch(text) else _quoted(text)


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", r"\\").replace('"', r"\"") + '"'
