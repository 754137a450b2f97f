"""The headers `X-Forwarded-*` and `Forwarded` (RFC 7239), which tell containers where a request came from.

Some applications believe the one and some the other, and of `Forwarded` some the first protocol and some the last. So
both are written from what a front end says in either, and `Forwarded` names protocol and host once, with the visitor.
"""

from __future__ import annotations

import re

from node.gateway.proxy.head import Fields

_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+", re.ASCII)
_PAIR = re.compile(rf'({_TOKEN.pattern})=(?:"((?:[^"\\]|\\.)*)"|([^\s;,"]+))', re.ASCII)


def origin_lines(trusted: Fields, address: str, host: str) -> list[str]:
    """Return the fields that tell a container of the visitor.

    `said`: the fields of a front end, none of anybody else; `address`, `host`: where this request came from, and to.
    """
    pairs = _pairs(trusted.get("forwarded"))
    visitors = _words(trusted.get("x-forwarded-for")) or [_address(node) for node in pairs.get("for", ())]
    proto = trusted.get("x-forwarded-proto") or pairs.get("proto", ["http"])[0]
    host = trusted.get("x-forwarded-host") or pairs.get("host", [host])[0]
    first, *others = [*visitors, address]
    client_element = f"for={_value(_node(first))};host={_quoted(_first(host))};proto={_value(_first(proto))}"
    return [
        "X-Forwarded-For: " + ", ".join([first, *others]),
        f"X-Forwarded-Proto: {proto}",
        f"X-Forwarded-Host: {host}",
        "Forwarded: " + ", ".join([client_element, *(f"for={_value(_node(other))}" for other in others)]),
    ]


def _pairs(forwarded: str) -> dict[str, list[str]]:
    """Return what the elements of a field Forwarded say, by the names of its pairs."""
    pairs: dict[str, list[str]] = {}
    for name, quoted, plain in _PAIR.findall(forwarded):
        pairs.setdefault(name.lower(), []).append(re.sub(r"\\(.)", r"\1", quoted) or plain)
    return pairs


def _words(text: str) -> list[str]:
    return [word for part in text.split(",") if (word := part.strip())]


def _first(text: str) -> str:
    """Return what the front end nearest to the visitor said, where several said something."""
    return text.partition(",")[0].strip()


def _address(node: str) -> str:
    """Return a node of `Forwarded` as `X-Forwarded-For` has it: without port and brackets."""
    return node[1:].partition("]")[0] if node.startswith("[") else node.partition(":")[0]


def _node(address: str) -> str:
    """Return an address as `Forwarded` has it; it may come with its port."""
    return f"[{address}]" if address.count(":") > 1 and not address.startswith("[") else address


def _value(text: str) -> str:
    return text if _TOKEN.fullmatch(text) else _quoted(text)


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", r"\\").replace('"', r"\"") + '"'
