"""Parses a registry's authentication challenges and answers them (RFC 9110, 11; Docker's token method). Pure."""

from __future__ import annotations

import base64
import re
import time
from collections.abc import Iterable, Mapping
from datetime import UTC

import msgspec

_PART = re.compile(r"""([A-Za-z0-9_-]+)(?:\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,"]*)))?""", re.ASCII)
"""A parameter, or without a value the scheme that the parameters behind it belong to."""


class Challenge(msgspec.Struct, frozen=True):
    """One way of authentication that a registry accepts."""

    scheme: str
    parameters: Mapping[str, str]


def best_challenge(headers: Iterable[str]) -> Challenge | None:
    """Return what WWW-Authenticate headers ask for, Bearer before Basic; None for what we can't do.

    One header may have several challenges: proxies join what a registry sends in two.
    """
    challenges: dict[str, dict[str, str]] = {}
    parameters: dict[str, str] = {}
    for match in (match for header in headers for match in _PART.finditer(header)):
        name, quoted, plain = match.groups()
        if quoted is plain is None:
            parameters = challenges.setdefault(name.lower(), {})
        else:
            parameters.setdefault(name.lower(), re.sub(r"\\(.)", r"\1", quoted or "") or plain or "")
    return next((Challenge(scheme, challenges[scheme]) for scheme in ("bearer", "basic") if scheme in challenges), None)


def basic(user: str, password: str) -> str:
    return f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"


def retry_after_s(value: str, date: str = "") -> float | None:
    """Return the seconds that a Retry-After header names, as a number or a date; None for neither.

    `date`: the answer's Date header, for a registry's clock may not be ours.
    """
    if value.isdigit() and value.isascii():
        return float(value[:9])
    until_s, now_s = _unix_s(value), _unix_s(date)
    return None if until_s is None else max(0.0, until_s - (time.time() if now_s is None else now_s))


def _unix_s(date: str) -> float | None:
    """Read a date, which is in UTC in each of HTTP's three forms, though one does not say so; None for none."""
    try:
        from email.utils import parsedate_to_datetime  # it loads half of `email`, and is rarely needed

        timestamp = parsedate_to_datetime(date)
        return timestamp.replace(tzinfo=timestamp.tzinfo or UTC).timestamp()
    except (ValueError, OverflowError):
        return None
