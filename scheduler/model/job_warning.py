"""Warnings about jobs that more free capacity would not start: a line for people, with a code for programs."""

from __future__ import annotations

import enum


class WarningCode(enum.StrEnum):
    """Why a job would wait, or what will not be done for it."""

    NEVER_MET = "never-met"
    """It depends on a job that does not exist, and would wait for ever."""
    NOT_WAITED_FOR = "not-waited-for"
    """It depends on a job that does not exist, and starts without waiting."""
    HOME_AWAY = "home-away"
    """It depends on a job that only a node knows which is away."""
    BEYOND_LIMIT = "beyond-limit"
    """It asks for more than a quota or licence ever has."""
    NO_SUCH_NODE = "no-such-node"
    """No node could run it as the cluster is now."""
    RESERVED = "reserved"
    """The nodes that could run it are reserved for others."""
    OPERATORS_ONLY = "operators-only"
    """It asked for precedence that only operators can give, and was taken without it."""
    NOBODY_TOLD = "nobody-told"
    """Its notifications can't be sent."""
    IMAGE_IGNORED = "image-ignored"
    """It names an image, and may run on a node without containers."""


class JobWarning(str):
    """The line; `code` is "" where there is none."""

    __slots__ = ("code",)
    code: str

    def __new__(cls, text: str, code: str) -> JobWarning:
        """Return a text like any other, which knows its code."""
        warning = super().__new__(cls, text)
        warning.code = code
        return warning


def warning_code(warning: str) -> str:
    return warning.code if isinstance(warning, JobWarning) else ""
