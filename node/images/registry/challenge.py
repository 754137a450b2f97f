"""Parse and respond to a registry's authentication challenges (RFC 9110, section 11, and Docker's token scheme)."""

import base64
import re
from collections.abc import Iterable, Mapping

import msgspec

_PART = re.compile(r"""([A-Za-z0-9_-]+)(?:\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,"]*)))?""", re.ASCII)
"""Matches a parameter or, if there is no value, the scheme to which the following parameters belong."""


class Challenge(msgspec.Struct, frozen=True):
    """An authentication scheme that a registry accepts, with its parameters."""

    scheme: str
    parameters: Mapping[str, str]


def best_challenge(headers: Iterable[str]) -> Challenge | None:
    """Return the preferred challenge in WWW-Authenticate headers: Bearer, then Basic, or else None.

    A header may contain several challenges, because proxies merge repeated headers.
    """
    challenges: dict[str, dict[str, str]] = {}
    parameters: dict[str, str] = {}
    for header in headers:
        for match in _PART.finditer(header):
            name, quoted, plain = match.groups()
            if quoted is not None:
                unescaped = re.sub(r"\\(.)", r"\1", quoted)
                parameters.setdefault(name.lower(), unescaped)
            elif plain is not None:
                parameters.setdefault(name.lower(), plain)
            else:  # A name without a value starts the next challenge.
                parameters = challenges.setdefault(name.lower(), {})
    for scheme in ("bearer", "basic"):
        if scheme in challenges:
            return Challenge(scheme, challenges[scheme])
    return None


def basic(user: str, password: str) -> str:
    encoded = base64.b64encode(f"{user}:{password}".encode()).decode()
    return f"Basic {encoded}"
