"""Tests that containers get consistent `Forwarded` and `X-Forwarded-*` headers, whichever form the reverse proxy
sends.
"""

import re

import pytest

from node.base.http.messages import Fields, HeaderField
from node.gateway.proxy.forwarded_headers import origin_lines

REVERSE_PROXY = "10.0.0.9"


def forwarded_headers(**headers: str) -> dict[str, str]:
    """Return the headers that a container receives, by name."""
    names = {name: name.replace("_", "-") for name in headers}
    fields = Fields(HeaderField(names[name].lower(), names[name], value) for name, value in headers.items())
    return dict(line.split(": ", 1) for line in origin_lines(fields, REVERSE_PROXY, "inner.example"))


def first_and_last(forwarded: str, name: str) -> set[str]:
    """Return the first and last values of a parameter in a `Forwarded` header.

    Spring uses the first, and Rack uses the last.
    """
    values = re.findall(rf'{name}="?([^";,]+)', forwarded)
    return {values[0], values[-1]}


@pytest.mark.parametrize(
    "said",
    [
        {"X_Forwarded_For": "9.9.9.9", "X_Forwarded_Proto": "https", "X_Forwarded_Host": "shop.example"},
        {"Forwarded": "for=9.9.9.9;proto=https;host=shop.example"},
        {"Forwarded": 'Proto=https; Host="shop.example"; For="9.9.9.9:4711"'},
        {"Forwarded": "for=9.9.9.9;proto=https;by=10.0.0.8", "X_Forwarded_Host": "shop.example"},
        # A `Forwarded` header spoofed by the client is ignored.
        {"X_Forwarded_For": "9.9.9.9", "X_Forwarded_Proto": "https", "X_Forwarded_Host": "shop.example",
         "Forwarded": "for=6.6.6.6;proto=http;host=evil.example"},
    ],
)  # fmt: skip
def test_client_behind_tls_proxy_is_same_in_both_header_forms(said: dict[str, str]) -> None:
    seen = forwarded_headers(**said)
    assert seen["X-Forwarded-For"] == f"9.9.9.9, {REVERSE_PROXY}"
    assert (seen["X-Forwarded-Proto"], seen["X-Forwarded-Host"]) == ("https", "shop.example")
    assert seen["Forwarded"] == f'for=9.9.9.9;host="shop.example";proto=https, for={REVERSE_PROXY}'
    assert first_and_last(seen["Forwarded"], "proto") == {"https"}
    assert first_and_last(seen["Forwarded"], "host") == {"shop.example"}


def test_proxy_chain_keeps_its_order() -> None:
    seen = forwarded_headers(X_Forwarded_For="2001:db8::1, 10.1.1.1", X_Forwarded_Proto="https, http")
    assert seen["X-Forwarded-For"] == f"2001:db8::1, 10.1.1.1, {REVERSE_PROXY}"
    assert seen["Forwarded"] == (
        f'for="[2001:db8::1]";host="inner.example";proto=https, for=10.1.1.1, for={REVERSE_PROXY}'
    )
    other = forwarded_headers(Forwarded='for="[2001:db8::1]:80", for=10.1.1.1, for=unknown')
    assert other["X-Forwarded-For"] == f"2001:db8::1, 10.1.1.1, unknown, {REVERSE_PROXY}"


def test_peer_is_client_without_forwarding_headers() -> None:
    assert forwarded_headers() == {
        "X-Forwarded-For": REVERSE_PROXY,
        "X-Forwarded-Proto": "http",
        "X-Forwarded-Host": "inner.example",
        "Forwarded": f'for={REVERSE_PROXY};host="inner.example";proto=http',
    }


def test_values_are_escaped_in_forwarded_header() -> None:
    seen = forwarded_headers(X_Forwarded_For='a";proto=x', X_Forwarded_Host='a"b\\c;d')
    assert seen["Forwarded"] == rf'for="a\";proto=x";host="a\"b\\c;d";proto=http, for={REVERSE_PROXY}'
