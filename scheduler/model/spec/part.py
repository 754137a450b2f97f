"""The base class of the parts of a job spec, and the helper that rejects invalid values.

The same struct defines the JSON that users send, the ledger row and the wire format, so each field is defined once.
Decoding always rejects unknown fields, because a node must never silently ignore a limit that it does not support.
"""

import re

import msgspec

from scheduler.model.errors import InvalidSpec

VARIABLE = re.compile(r"[^=\0]{1,255}")
"""Matches the name of an environment variable.

It need not be a valid shell name: Spring reads `spring.profiles.active`.
"""
VARIABLE_EXPECTED = "Use a variable name of 1 to 255 characters without '='."


class Part(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Base class of the parts of a job spec. Parts are immutable, and fields at their defaults are not encoded."""


def require(condition: object, field: str, value: object, expected: str) -> None:
    """Raise InvalidSpec unless the condition is true. `expected` explains the valid values in complete sentences."""
    if not condition:
        raise InvalidSpec(field, value, expected)
