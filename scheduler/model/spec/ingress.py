"""The syntax of an ingress rule, HOST[/PATH]:PORT."""

import re
from typing import NamedTuple

_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
HOST_NAME = re.compile(rf"(?=.{{1,253}}$)(?:{_LABEL}\.)+(?=[a-z]){_LABEL}")
"""A DNS name of at least two labels. Its last label starts with a letter, which excludes IP addresses."""
_RULE = re.compile(r"([^/:]{1,253})((?:/[A-Za-z0-9_~-][A-Za-z0-9._~-]{0,62}){0,8}):([0-9]{1,5})")
RULES_MAX = 32
EXPECTED = "Use HOST[/PATH]:PORT with a lowercase host name, such as shop.example:8000 or shop.example/api:8000."


class IngressRule(NamedTuple):
    """Requests for `host` below `path`, which may be empty, go to `port` of a service's instances."""

    host: str
    path: str
    port: int


def parse_rule(text: str) -> IngressRule | None:
    """Return None for invalid text. A valid rule has no character that is special in Caddy's configuration."""
    match = _RULE.fullmatch(text)
    if match is None or not HOST_NAME.fullmatch(match[1]) or not 1 <= int(match[3]) <= 65_535:
        return None
    return IngressRule(match[1], match[2], int(match[3]))
