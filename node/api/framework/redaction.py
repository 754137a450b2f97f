"""Redact other users' job IDs from the reasons in a response.

The scheduler's reasons name the job that preempted a task, which is useful to operators. Other callers see the ID only
if they own that job and this node is its home, because an ID would reveal that the job exists.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from node.api.framework.request import RequestContext
from scheduler.model.condition import NODE_PRESSURE, SUSPENDED
from scheduler.model.errors import UnknownJob
from scheduler.model.reason_tags import hide_jobs

_TEXT_FIELDS = ("reason", "why", "summary", "text")
_NESTED_FIELDS = ("tasks", "listed", "previous", "last_failure", "reasons")
_FROZEN_FOR_JOB = re.compile(rb'"frozen_for":(?!null)')


def may_name_jobs(encoded: bytes) -> bool:
    """Return False if `redact_for_caller` cannot change the document with this JSON. This avoids decoding it."""
    return b" job " in encoded or _FROZEN_FOR_JOB.search(encoded) is not None


def redact_for_caller[Document: msgspec.Struct](context: RequestContext, document: Document) -> Document:
    """Return the document with the job IDs that the caller may not see removed from its reasons."""
    if context.principal.operator:
        return document

    def is_own(job: int) -> bool:
        try:
            return context.services.jobs.machine.job(job, 0, 0).owner == context.principal.name
        except UnknownJob:
            return False

    redacted: Document = _redact(document, is_own)
    return redacted


def _redact(part: Any, is_own: Callable[[int], bool]) -> Any:
    if isinstance(part, msgspec.Struct):
        changes = dict(_changes({name: getattr(part, name, None) for name in FIELDS}, is_own))
        return msgspec.structs.replace(part, **changes) if changes else part
    if isinstance(part, dict):
        return part | dict(_changes(part, is_own))
    if isinstance(part, list | tuple):
        items = [_redact(child, is_own) for child in part]
        return part if all(map(_is_same, items, part)) else type(part)(items)
    return part


FIELDS = (*_TEXT_FIELDS, *_NESTED_FIELDS, "frozen_for")


def _is_same(new: object, old: object) -> bool:
    return new is old


def _changes(fields: dict[str, Any], is_own: Callable[[int], bool]) -> Iterator[tuple[str, Any]]:
    """Yield (name, new value) for each field that must be redacted."""
    for name, value in fields.items():
        if name == "frozen_for" and value not in (None, NODE_PRESSURE, SUSPENDED) and not is_own(value):
            yield name, None
        elif name in _TEXT_FIELDS and isinstance(value, str):
            text = hide_jobs(value, is_own)
            if text != value:
                yield name, text
        elif name in _NESTED_FIELDS and value:
            redacted = _redact(value, is_own)
            if redacted is not value:
                yield name, redacted
