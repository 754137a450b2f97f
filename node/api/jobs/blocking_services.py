"""Add the services that block a job to its explanation. Regular users see only the names of their own services."""

from __future__ import annotations

import msgspec
import trio

from node.api.framework.request import RequestContext
from node.api.schema.documents import ExplanationDocument
from scheduler.model.formatting import abbreviate_list

NAMES_MAX = 5


def with_blocking_services(context: RequestContext, document: ExplanationDocument) -> ExplanationDocument:
    """Add a reason if the job could not start even after all batch tasks have finished."""
    blockers = context.services.jobs.machine.blocking_services(document.id, trio.current_time())
    if not blockers:
        return document
    caller = context.principal
    visible = [key for key in blockers if caller.operator or key.startswith(f"{caller.name}/")]
    names = [f"{key} ({abbreviate_list(blockers[key], NAMES_MAX)})" for key in visible]
    if len(visible) < len(blockers):
        names.append("services of other users")
    command = f"`fofoca cluster rebalance --for {document.id}`"
    advice = f"Run {command}" if caller.operator else f"An operator can run {command}"
    text = f"blocked by services, which never finish: {abbreviate_list(names, NAMES_MAX)}. {advice} to move them"
    reason = {"kind": "services", "text": text, "services": visible}
    return msgspec.structs.replace(document, reasons=[*document.reasons, reason])
