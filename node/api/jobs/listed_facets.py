"""Derive a job's searchable facets from its row in a list, if its home node has failed or runs release 0.7."""

from __future__ import annotations

from msgspec.structs import replace

from node.api.schema.documents import JobSummaryDocument
from scheduler.job_index import counts_of, partition_names, with_text
from scheduler.job_search import UNFINISHED, JobFacets
from scheduler.model.resources import Resources


def listed_facets(job: JobSummaryDocument) -> JobFacets:
    request = job.asked
    running_tasks = job.tasks.get("running", 0)
    allocated = Resources(request.cpu_milli, request.memory_bytes, tuple(sorted(request.extra.items()))) * running_tasks
    counts = counts_of(running_tasks, job.tasks.get("pending", 0), allocated)
    nodes = set(job.nodes or ())
    for task in job.listed:
        nodes.add(task.node)
        nodes.update(attempt.node for attempt in task.previous or ())
    facets = JobFacets(
        id=job.id,
        name=job.name,
        owner=job.owner,
        account=request.account,
        partitions=partition_names(request.partition, request.partitions if counts.waiting else ()),
        nodes=tuple(sorted(filter(None, nodes))),
        workflow=request.workflow,
        state=job.state,
        waits_for=job.waits_for,
        submitted_unix_s=job.submitted_unix_s,
        started_unix_s=job.started_unix_s,
        ended_unix_s=0.0 if job.state in UNFINISHED else job.ended_unix_s or job.submitted_unix_s,
        text="",
        counts=replace(counts, unschedulable=1) if job.unschedulable else counts,
    )
    return with_text(facets, request.title, request.image, request.command)
