"""Serve the CPU and memory use of a job's tasks from the history of their executing nodes."""

from node.api.framework.forward import FAN_OUT_TIMEOUT_S, at_home, chosen_task
from node.api.framework.parameters import TASK
from node.api.framework.request import RequestContext
from node.api.framework.routes import MISSING, call, route
from node.api.framework.services import Services
from node.api.tasks.job_summary import JobUsageSummaryDocument, summarize
from node.base.errors import NotFound
from node.driver.task_history import TaskHistory, UsageStep
from node.peers.method import Method, msgpack
from scheduler.model.layout import task_label
from scheduler.model.task import AllocationId

METHOD = Method("usage.read", msgpack(AllocationId), msgpack(list[UsageStep]))


@route("GET /v1/jobs/{id}/usage", TASK, at=at_home, headers=MISSING)
async def show(context: RequestContext) -> list[UsageStep]:
    """Return the CPU and memory use of a task's latest attempt over time, oldest first."""
    job = context.job.id
    index = chosen_task(context)
    tasks = context.services.jobs.machine.job(job, tasks=((index, index),)).tasks
    task = next((task for task in tasks if task.index == index), None)
    if task is None:
        raise NotFound(f"Job {job} has no task {task_label(index)}.")
    if not task.node:
        return []
    if context.services.hosts.status(task.node).is_taken_over:  # The failover agent has none of its measurements.
        context.missing.append(task.node)
    allocation = AllocationId(job, index, task.attempt)
    return await context.services.peers.call(task.node, METHOD, allocation, FAN_OUT_TIMEOUT_S)


@route("GET /v1/jobs/{id}/summary", at=at_home, headers=MISSING)
async def show_summary(context: RequestContext) -> JobUsageSummaryDocument:
    """Summarize the CPU and memory that a job's running and finished tasks use."""
    return await summarize(context)


@call(METHOD)
async def send_usage(services: Services, allocation: AllocationId, *, history: TaskHistory) -> list[UsageStep]:
    """Return the history of one container on this node."""
    return history.steps(str(allocation))
