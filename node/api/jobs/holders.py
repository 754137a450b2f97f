"""The list of all users' unfinished jobs, which shows who holds nodes and GPUs, and until when.

This is the only route through which a user sees other users' jobs. It copies the fields of an allow-list, so a new
field stays private, and it has no filter that reads any other field.
"""

from dataclasses import replace

import msgspec
import trio

from node.api.framework.parameters import YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import HISTORY, route
from node.api.jobs.job_list import IDS, list_request, listed_rows
from node.api.jobs.list_rows import decode_summary
from node.api.schema.documents import JobSummaryDocument
from node.base.errors import NotPermitted
from node.security.tokens import Role

PRIVATE_NAME = "private"
"""A job's name is by default that of its command."""
_OF_JOB = (
    "id", "home", "owner", "state", "submitted_unix_s", "started_unix_s", "tasks", "frozen", "waits_for", "untried",
    "untried_sizes", "task_time_limits_s", "nodes", "aliases",
)  # fmt: skip
_OF_REQUEST = (
    "kind", "cpu_milli", "memory_bytes", "extra", "time_limit_s", "priority", "partition", "partitions", "account",
    "qos", "nodes", "tasks_per_node", "components", "array", "elements_have_ids", "tasks", "whole_node", "gpu",
)  # fmt: skip
_OF_TASK = (
    "index", "job_id", "state", "node", "attempt", "frozen", "frozen_s", "frozen_unix_s", "started_unix_s",
    "time_limit_s", "asked", "resize", "layout", "grants",
)  # fmt: skip


@route(
    "GET /v1/holders",
    IDS,
    Parameter("others", YES, "omit the caller's own jobs"),
    headers=HISTORY,
)
async def list_holders(context: RequestContext) -> list[JobSummaryDocument]:
    """List the owners, sizes, nodes and times of all users' unfinished jobs, if the cluster's policy allows that."""
    caller = context.principal
    if not (caller.operator or context.services.policy.public_queue):
        raise NotPermitted(
            "Only operators can see other users' jobs on this cluster. An operator can allow it with "
            "`fofoca settings set policy/default public_queue=true`."
        )
    request = list_request(context, state="pending,running", tasks="live", ids=context.text("ids"))
    jobs = []
    for _, _, encoded in await listed_rows(replace(request, principal=replace(caller, role=Role.OPERATOR))):
        await trio.lowlevel.checkpoint()
        job = decode_summary(encoded)
        if not (context.flag("others") and job.owner == caller.name):
            jobs.append(_public_view(job))
    return jobs


def _public_view(job: JobSummaryDocument) -> JobSummaryDocument:
    listed = tuple(_only(task, _OF_TASK) for task in job.listed)
    return _only(job, _OF_JOB, name=PRIVATE_NAME, asked=_only(job.asked, _OF_REQUEST), listed=listed)


def _only[Document: msgspec.Struct](document: Document, fields: tuple[str, ...], **others: object) -> Document:
    return type(document)(**{name: getattr(document, name) for name in fields}, **others)
