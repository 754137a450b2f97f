"""Add the services that block a job to its explanation. Regular users see only the names of their own services."""

import msgspec
import trio

from node.api.framework.request import RequestContext
from node.api.schema.documents import ExplanationDocument
from scheduler.model.formatting import abbreviate_list
from scheduler.queries.rebalance_queries import Blocker

NAMES_MAX = 5


def with_blocking_services(context: RequestContext, document: ExplanationDocument) -> ExplanationDocument:
    """Add a reason if the job could not start even after all batch tasks have finished."""
    blockers = context.services.jobs.machine.blocking_services(document.id, trio.current_time())
    if not blockers:
        return document
    caller = context.principal
    visible = [key for key in blockers if caller.operator or key.startswith(f"{caller.name}/")]
    names = [_describe(key, blockers[key]) for key in visible]
    if len(visible) < len(blockers):
        names.append("services of other users")
    command = f"`fofoca cluster rebalance --for {document.id}`"
    advice = f"Run {command}" if caller.operator else f"An operator can run {command}"
    advice += " to move them"
    if all(blocker.obstacle for blocker in blockers.values()):
        advice = "A rebalance cannot move them, so they must be stopped or redeployed on other nodes"
    text = f"blocked by services, which never finish: {abbreviate_list(names, NAMES_MAX)}. {advice}"
    reason = {"kind": "services", "text": text, "services": visible}
    return msgspec.structs.replace(document, reasons=[*document.reasons, reason])


def _describe(key: str, blocker: Blocker) -> str:
    nodes = abbreviate_list(blocker.nodes, NAMES_MAX)
    if not blocker.obstacle:
        return f"{key} ({nodes})"
    return f"{key} ({nodes}, stays because {blocker.obstacle})"
