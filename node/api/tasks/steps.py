"""List the steps that `srun` started in a job. Each executing node stores the steps next to the task's output."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import trio
from msgspec.structs import replace

from node.api.framework.forward import FORWARD_TIMEOUT_S, at_home
from node.api.framework.parameters import TASKS
from node.api.framework.request import RequestContext
from node.api.framework.routes import MISSING, call, route
from node.api.framework.services import Services
from node.api.schema.render import to_document
from node.api.schema.step_documents import StepDetailsDocument, StepDocument, TaskStepsDocument
from node.containers.allocations.task_logs.log_reading import LogReader
from node.containers.runtime.steps import JobStep, TaskSteps
from node.peers.fan_out import Responses, fan_out
from node.peers.method import Method, msgpack
from scheduler.model.layout import RANK_STRIDE
from scheduler.model.ranges import Ranges, ranges_contain
from scheduler.model.task import AllocationId

METHOD = Method("steps.read", msgpack(tuple[AllocationId, ...]), msgpack(list[TaskSteps]))
TASKS_PER_CALL = 500
NO_STEPS = TaskSteps()


class JobAttempts(NamedTuple):
    """The attempts of one job that can have steps, each with its node."""

    attempts: list[tuple[str, AllocationId]]
    gang_nodes: dict[AllocationId, list[str]]
    """The nodes of the gang of each of these attempts."""

    @classmethod
    def of(
        cls, latest: list[tuple[str, AllocationId]], tasks: Ranges = (), *, is_gang: bool, is_array: bool
    ) -> JobAttempts:
        """Select from the latest attempts of a job's tasks. A gang's script runs in its first task."""
        selected = [(node, id_) for node, id_ in latest if not tasks or ranges_contain(tasks, id_.index)]
        if not is_gang:
            return cls(selected, {})
        nodes: dict[int, list[str]] = defaultdict(list)
        for node, id_ in latest:
            nodes[id_.index % RANK_STRIDE if is_array else 0].append(node)
        if is_array:
            leaders = [(node, id_) for node, id_ in selected if id_.index < RANK_STRIDE]
        else:
            leaders = selected[:1]
        return cls(leaders, {id_: list(dict.fromkeys(nodes[id_.index if is_array else 0])) for _, id_ in leaders})


@route("GET /v1/jobs/{id}/steps", TASKS, at=at_home, headers=MISSING)
async def show(context: RequestContext) -> list[TaskStepsDocument]:
    """List the most recent steps of each selected task that has any.

    The X-Fofoca-Missing header lists the nodes that did not respond.
    """
    attempts = context.services.jobs.machine.latest_attempts(context.job.id)
    spec = context.job.spec
    job = JobAttempts.of(attempts, context.tasks, is_gang=spec.gang is not None, is_array=spec.array is not None)
    unresponsive: set[str] = set()
    (documents,) = await read_steps(context.services, [job], unresponsive)
    context.missing += sorted(unresponsive)
    return documents


async def read_steps(
    services: Services, jobs: Sequence[JobAttempts], unresponsive: set[str]
) -> list[list[TaskStepsDocument]]:
    """Return the steps of each job. `unresponsive` has the nodes to skip, and receives those that do not respond."""
    reports: dict[AllocationId, TaskSteps] = {}

    async def fetch_steps(node: str) -> None:
        for first in range(0, len(by_node[node]), TASKS_PER_CALL):
            page = tuple(by_node[node][first : first + TASKS_PER_CALL])
            received = await services.peers.call(node, METHOD, page, FORWARD_TIMEOUT_S)
            reports.update(zip(page, received, strict=False))

    by_node: dict[str, list[AllocationId]] = defaultdict(list)
    for job in jobs:
        for node, id_ in job.attempts:
            by_node[node].append(id_)
    # Old jobs have often run on hosts that were replaced.
    skipped = {*unresponsive, *services.hosts.records.removed()}
    responses: Responses[None] = await fan_out((node for node in by_node if node not in skipped), fetch_steps)
    unresponsive.update(responses.errors)
    return [list(_documents(job, reports)) for job in jobs]


def _documents(job: JobAttempts, reports: Mapping[AllocationId, TaskSteps]) -> Iterator[TaskStepsDocument]:
    for node, id_ in job.attempts:
        report = reports.get(id_, NO_STEPS)
        if report != NO_STEPS:
            steps = [_step(step, job.gang_nodes.get(id_, [node])) for step in report.steps]
            yield to_document(TaskStepsDocument, report, task=id_.index, steps=steps)


def _step(step: JobStep, nodes: list[str]) -> StepDocument:
    names = [nodes[index] for index in step.nodes if index < len(nodes)]
    details = None
    if step.details is not None and step.details.peak_node < len(nodes):
        details = to_document(StepDetailsDocument, step.details, peak_node=nodes[step.details.peak_node])
    return to_document(StepDocument, step, nodes=names, details=details)


@call(METHOD)
async def send_steps(services: Services, ids: tuple[AllocationId, ...], *, reader: LogReader) -> list[TaskSteps]:
    """Return the steps of the requested containers on this node."""
    reports = await trio.to_thread.run_sync(reader.steps, ids)
    usage_of = services.jobs.machine.gpu_usage
    return [replace(report, gpu=usage_of(id_)) for id_, report in zip(ids, reports, strict=False)]
