"""What containers are told of a visitor is the same in both spellings, whichever of them a front end uses."""

from __future__ import annotations

import re

import pytest

from node.gateway.proxy.forwarded_headers import origin_lines
from node.gateway.proxy.head import Field, Fields

FRONT_END = "10.0.0.9"


def told(**said: str) -> dict[str, str]:
    """Return the fields that a container gets, by their names."""
    names = {name: name.replace("_", "-") for name in said}
    fields = Fields(Field(names[name].lower(), names[name], value) for name, value in said.items())
    return dict(line.split(": ", 1) for line in origin_lines(fields, FRONT_END, "inner.example"))


def first_and_last(forwarded: str, name: str) -> set[str]:
    """Return what Spring (the first) and Rack (the last) find of a pair in the whole field."""
    values = re.findall(rf'{name}="?([^";,]+)', forwarded)
    return {values[0], values[-1]}


@pytest.mark.parametrize(
    "said",
    [
        {"X_Forwarded_For": "9.9.9.9", "X_Forwarded_Proto": "https", "X_Forwarded_Host": "shop.example"},
        {"Forwarded": "for=9.9.9.9;proto=https;host=shop.example"},
        {"Forwarded": 'Proto=https; Host="shop.example"; For="9.9.9.9:4711"'},
        {"Forwarded": "for=9.9.9.9;proto=https;by=10.0.0.8", "X_Forwarded_Host": "shop.example"},
        # What a visitor sends in the other spelling does not count.
        {"X_Forwarded_For": "9.9.9.9", "X_Forwarded_Proto": "https", "X_Forwarded_Host": "shop.example",
         "Forwarded": "for=6.6.6.6;proto=http;host=evil.example"},
    ],
)  # fmt: skip
def test_a_tls_front_ends_visitor_is_the_same_in_both_spellings(said: dict[str, str]) -> None:
    seen = told(**said)
    assert seen["X-Forwarded-For"] == f"9.9.9.9, {FRONT_END}"
    assert (seen["X-Forwarded-Proto"], seen["X-Forwarded-Host"]) == ("https", "shop.example")
    assert seen["Forwarded"] == f'for=9.9.9.9;host="shop.example";proto=https, for={FRONT_END}'
    assert first_and_last(seen["Forwarded"], "proto") == {"https"}
    assert first_and_last(seen["Forwarded"], "host") == {"shop.example"}


def test_several_front_ends_stay_in_their_order() -> None:
    seen = told(X_Forwarded_For="2001:db8::1, 10.1.1.1", X_Forwarded_Proto="https, http")
    assert seen["X-Forwarded-For"] == f"2001:db8::1, 10.1.1.1, {FRONT_END}"
    assert seen["Forwarded"] == (f'for="[2001:db8::1]";host="inner.example";proto=https, for=10.1.1.1, for={FRONT_END}')
    other = told(Forwarded='for="[2001:db8::1]:80", for=10.1.1.1, for=unknown')
    assert other["X-Forwarded-For"] == f"2001:db8::1, 10.1.1.1, unknown, {FRONT_END}"


def test_who_says_nothing_is_the_visitor() -> None:
    assert told() == {
        "X-Forwarded-For": FRONT_END,
        "X-Forwarded-Proto": "http",
        "X-Forwarded-Host": "inner.example",
        "Forwarded": f'for={FRONT_END};host="inner.example";proto=http',
    }


def test_no_value_ends_what_it_stands_in() -> None:
    seen = told(X_Forwarded_For='a";proto=x', X_Forwarded_Host='a"b\\c;d')
    assert seen["Forwarded"] == rf'for="a\";proto=x";host="a\"b\\c;d";proto=http, for={FRONT_END}'
