"""Resolve an ID to a whole, which is a job with all of its runs, or a workflow with all runs of its steps."""

from typing import Any, NamedTuple

from node.api.framework.forward import at_home, home_of, issuing_home, job_id
from node.api.framework.parameters import YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import LocalHandler
from node.base.errors import HomeUnreachable, InvalidValue
from node.driver.home_service import HomeService
from node.security.tokens import Principal
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.runs import current_steps
from scheduler.model.errors import UnknownJob
from scheduler.model.workflow_id import first_job_id, workflow_id

RERUNS = Parameter("reruns", YES, "include the job's reruns, and accept a workflow's ID")


class Selection(NamedTuple):
    """The jobs that an ID selects, from the ledger and the archive. `scheduler/home/runs.py` combines them."""

    jobs: JobTable
    job: Job
    """The job with the ID, or the workflow's first job."""
    workflow: int
    """The ID if it is a workflow's, and otherwise 0."""

    @property
    def steps(self) -> dict[str, Job]:
        """One run of each selected step, by name. A job's ID selects one step."""
        return current_steps(self.jobs, self.job) if self.workflow else {self.job.name: self.job}


async def at_whole(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Like `at_home`, but the path can have a workflow's ID. `context.job` is then its first job.

    The handler gets the home's own services even if the job is archived.
    """
    services = context.services
    is_job = False

    async def handle() -> Any:
        nonlocal is_job
        is_job = True
        context.services = services
        return await handle_locally()

    try:
        return await at_home(context, handle)
    except UnknownJob, HomeUnreachable:
        if is_job or not has_all_runs(context):
            raise
        first_job = await find_workflow(services.jobs, context.principal, requested_id(context))
        if first_job is None:
            raise
    if "." in context.path("id") or (context.declares("tasks") and context.text("tasks")):
        raise tasks_of_workflow(requested_id(context))
    context.job = services.jobs.machine.view(first_job, indices=())
    return await handle_locally()


def wants_whole(context: RequestContext) -> bool:
    """Return whether a request has the parameter `RERUNS`, and this node can honour it."""
    return context.declares("reruns") and context.flag("reruns") and has_all_runs(context)


async def at_home_or_whole(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Act as `at_whole` if `wants_whole` is true, and otherwise as `at_home`."""
    return await (at_whole if wants_whole(context) else at_home)(context, handle_locally)


def requested_id(context: RequestContext) -> int:
    return job_id(context.path("id").partition(".")[0])


def selected_workflow(context: RequestContext) -> int:
    """Return the ID in the path if it is a workflow's, and otherwise 0. The route must use `at_whole`."""
    id_ = requested_id(context)
    return id_ if id_ == workflow_id(context.job.spec.workflow, context.job.id) else 0


def tasks_of_workflow(id_: int) -> InvalidValue:
    return InvalidValue("id", id_, f"A workflow has no tasks of its own. Use a step's ID from `fofoca job show {id_}`.")


def has_all_runs(context: RequestContext) -> bool:
    """Return whether this node can read all runs. The archive alone lacks those in an unreachable home's ledger."""
    services = context.services
    id_ = requested_id(context)
    if home_of(services, id_) == services.node:
        return True
    home = issuing_home(services, id_)
    return context.request.method == "GET" and (not home or home in services.hosts.records.removed())


def require_all_runs(context: RequestContext) -> None:
    """Raise HomeUnreachable unless this node can read all runs."""
    if not has_all_runs(context):
        reason = "it is not responding, so the result could lack a rerun. To select one run, add --this-run"
        raise HomeUnreachable(issuing_home(context.services, context.job.id), context.job.id, reason)


async def find_workflow(home: HomeService, caller: Principal, id_: int) -> Job | None:
    """Return the first job of the workflow with this ID, or None if the caller may see no such workflow."""
    job = await find_job(home, first_job_id(id_))
    if job is None or workflow_id(job.spec.workflow, job.id) != id_:
        return None
    return job if caller.operator or caller.name == job.owner else None


async def load_selection(context: RequestContext) -> Selection:
    """Return the jobs that the ID in the path selects now. The route must use `at_whole`."""
    return await load_runs(context.services.jobs, context.job.id, selected_workflow(context))


async def load_runs(home: HomeService, id_: int, workflow: int = 0) -> Selection:
    """Return the runs of a job, or of all steps of its `workflow`. Raises UnknownJob or SegmentUnavailable."""
    job = await find_job(home, id_)
    if job is None:
        raise UnknownJob(f"Job {id_} not found.")
    jobs = JobTable()
    # The ledger is read first, because a job enters the archive before it leaves the ledger.
    jobs.extend(home.machine.workflow_jobs(job.spec.workflow) if workflow else home.machine.runs_of(job))
    if home.archive is not None:
        if workflow:
            jobs.extend(await home.archive.relatives(job))
        elif home.machine.is_archived(min(job.record.first_run, job.spec.original_job or job.id)):
            jobs.extend(await home.archive.runs_of([job]))  # A rerun is never archived before its first run.
    return Selection(jobs, job, workflow)


async def find_job(home: HomeService, id_: int) -> Job | None:
    """Return a job, or the array of an element. Unlike `HomeService.find`, this also works on other nodes."""
    if resolved := home.machine.find_job(id_):
        job, _ = resolved
        return job
    finished = await home.archive.get(id_) if home.archive is not None else None
    return finished.job if finished is not None else None
