"""List the steps that `srun` started in a job. Each executing node stores the steps next to the task's output."""

from __future__ import annotations

from collections import defaultdict

import trio

from node.api.framework.forward import FORWARD_TIMEOUT_S, at_home
from node.api.framework.parameters import TASKS
from node.api.framework.request import RequestContext
from node.api.framework.routes import MISSING, call, route
from node.api.framework.services import Services
from node.api.schema.documents import StepDocument, TaskStepsDocument
from node.api.schema.render import to_document
from node.base.errors import Busy, PeerError
from node.containers.allocations.task_logs.log_reading import LogReader
from node.containers.runtime.steps import JobStep, TaskSteps
from node.peers.method import Method, msgpack
from scheduler.model.ranges import ranges_contain
from scheduler.model.task import AllocationId

METHOD = Method("steps.read", msgpack(tuple[AllocationId, ...]), msgpack(list[TaskSteps]))
TASKS_PER_CALL = 500
NO_STEPS = TaskSteps()


@route("GET /v1/jobs/{id}/steps", TASKS, at=at_home, headers=MISSING)
async def show(context: RequestContext) -> list[TaskStepsDocument]:
    """List the most recent steps of each selected task that has any.

    The X-Fofoca-Missing header lists the nodes that did not respond.
    """
    tasks, job_id, in_gang = context.tasks, context.job.id, context.job.spec.gang is not None
    attempts = context.services.jobs.machine.latest_attempts(job_id)
    tried = [(node, id_) for node, id_ in attempts if not tasks or ranges_contain(tasks, id_.index)]
    nodes = list(dict.fromkeys(node for node, _ in attempts)) if in_gang else []
    documents: list[TaskStepsDocument] = []

    async def fetch_steps(node: str, ids: list[AllocationId]) -> None:
        lists: list[TaskSteps] = []
        try:
            for first in range(0, len(ids), TASKS_PER_CALL):
                page = tuple(ids[first : first + TASKS_PER_CALL])
                received = await context.services.peers.call(node, METHOD, page, FORWARD_TIMEOUT_S)
                lists += received
        except (PeerError, Busy):
            context.missing.append(node)
        for id_, task_steps in zip(ids, lists, strict=False):
            if task_steps != NO_STEPS:
                steps = [_step(step, nodes or [node]) for step in task_steps.steps]
                documents.append(
                    TaskStepsDocument(
                        task=id_.index, steps=steps, cpu_s=task_steps.cpu_s, memory_bytes=task_steps.memory_bytes
                    )
                )

    by_node: dict[str, list[AllocationId]] = defaultdict(list)
    for node, id_ in tried[:1] if in_gang else tried:  # a gang's script runs in its first task
        by_node[node].append(id_)
    async with trio.open_nursery() as nursery:
        for node, node_tasks in by_node.items():
            if (
                node not in context.services.hosts.records.removed()
            ):  # Old jobs have often run on hosts that were replaced.
                nursery.start_soon(fetch_steps, node, node_tasks)
    return sorted(documents, key=lambda each: each.task)


def _step(step: JobStep, nodes: list[str]) -> StepDocument:
    return to_document(StepDocument, step, nodes=[nodes[index] for index in step.nodes if index < len(nodes)])


@call(METHOD)
async def send_steps(services: Services, ids: tuple[AllocationId, ...], *, reader: LogReader) -> list[TaskSteps]:
    """Return the steps of the requested containers on this node."""
    return await trio.to_thread.run_sync(reader.steps, ids)
