"""The warnings of the agent, each with a message and optionally a machine-readable code.

A warning reports a delay, a cost or advice, and is created by the function for that kind. If a result could be wrong
or lost, refuse the request with a `Risk` instead. `fofoca/warning_kinds.py` is the same for the clients.
"""

import enum
from collections.abc import Sequence
from typing import Any, NewType


class WarningCode(enum.StrEnum):
    """The reason why a job will wait, or why a part of its request is ignored."""

    NEVER_MET = "never-met"
    """The job depends on a job that does not exist, and will wait forever."""
    NOT_WAITED_FOR = "not-waited-for"
    """The job depends on a job that does not exist, and starts without waiting."""
    HOME_AWAY = "home-away"
    """The job depends on a job whose home is unreachable."""
    BEYOND_LIMIT = "beyond-limit"
    """The job requests more than the total of a quota or licence."""
    WHOLE_BUDGET = "whole-budget"
    """The job has no time limit and gets one that needs most of what is left of a budget."""
    NO_SUCH_NODE = "no-such-node"
    """No node in the current cluster can run the job."""
    BEYOND_MEMORY = "beyond-memory"
    """The job fits only through overcommit, because it requests more memory than any suitable node has."""
    RESERVED = "reserved"
    """The nodes that could run the job are reserved for other users."""
    OPERATORS_ONLY = "operators-only"
    """The job requested precedence that only operators can grant, and was accepted without it."""
    NOTIFICATION_UNAVAILABLE = "nobody-told"
    """The job's notifications cannot be sent."""
    QOS_IGNORED = "qos-ignored"
    """The job requests a QOS, but the cluster has none."""
    PARTITION_IGNORED = "partition-ignored"
    """The job cannot use all of the partitions that it lists."""
    LAB_SCRIPT = "lab-script"
    """The script belongs to the owner of a lab, so it has no output file."""
    CHANGED_BY_RULE = "changed-by-rule"
    """The operator's submission rule has changed the request."""
    RULE_NOTICE = "rule-notice"
    """The operator's submission rule has a message for the user."""


WarningText = NewType("WarningText", str)
"""A warning whose kind has been decided."""


class _CodedWarning(str):
    __slots__ = ("code", "subject")
    code: str
    subject: str


def _warning(text: str, code: str = "", subject: str = "") -> WarningText:
    """Return a warning. `subject` is the quota or the dependency that it is about, if any."""
    if not code:
        return WarningText(text)
    warning = _CodedWarning(text)
    warning.code = code
    warning.subject = subject
    return WarningText(warning)


as_delay = _warning
"""The work starts or finishes later than the user may expect."""
as_cost = _warning
"""The work uses more or gets less than the user may expect, or has a risk that the user has accepted."""
as_advice = _warning
"""The result is right, but a part of the request has no effect or could be better."""


def with_prefix(prefix: str, warning: WarningText) -> WarningText:
    return _warning(prefix + warning, warning_code(warning), warning_subject(warning))


def warning_code(warning: str) -> str:
    return warning.code if isinstance(warning, _CodedWarning) else ""


def warning_subject(warning: str) -> str:
    return warning.subject if isinstance(warning, _CodedWarning) else ""


def warning_fields(warnings: Sequence[WarningText]) -> dict[str, Any]:
    """Return the fields of an API document that report warnings, or nothing if there are none."""
    if not warnings:
        return {}
    return {"warnings": list(map(str, warnings)), "warning_codes": list(map(warning_code, warnings))}
