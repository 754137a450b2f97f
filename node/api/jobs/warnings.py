"""Warn about jobs that could not start even with free capacity.

This node can detect most causes itself. For a dependency on a job of another home node, it queries that node.
"""

from collections.abc import Iterator, Sequence

from cluster.ingress import host_name_problem
from node.api.framework.forward import FAN_OUT_TIMEOUT_S, get_from, home_of, issuing_home, job_may_exist
from node.api.framework.forwarded_requests import PREFIX
from node.api.framework.request import RequestContext
from node.api.framework.services import Services
from node.base.errors import Busy, PeerError, WouldWait
from node.peers.dependents import UNKNOWN_JOBS_METHOD
from scheduler.home.dependencies import DependencyState, JobProgress, evaluate, format_dependency
from scheduler.model.file_patterns import is_shared_file
from scheduler.model.job import DEFAULT_PIDS_MAX, JobKind, JobSpec
from scheduler.model.job_warning import (
    WarningCode,
    WarningText,
    as_advice,
    as_delay,
    warning_code,
    warning_subject,
    with_prefix,
)
from scheduler.model.spec.gang import LISTED_PEERS_MAX
from scheduler.model.spec.life import Restart
from scheduler.model.spec.queueing import Dependency

WARNINGS_MAX = 20


async def warnings_of(context: RequestContext, owner: str, work: JobSpec | Sequence[JobSpec]) -> list[WarningText]:
    """Return up to `WARNINGS_MAX` warnings. For a list of jobs, each warning is prefixed with the job's index.

    Raises WouldWait if there are warnings and the request is strict.
    """
    warnings: list[WarningText] = []
    advice: list[WarningText] = []
    specs = [work] if isinstance(work, JobSpec) else work
    for index, spec in enumerate(specs):
        job_warnings = [
            *await _scheduler_warnings(context, owner, spec),
            *await dependency_warnings(context, [spec]),
            context.services.admission.notify_warning(spec),
        ]
        for warning in filter(None, job_warnings):
            code = warning_code(warning)
            if not isinstance(work, JobSpec):
                warning = with_prefix(f"[{index}]: ", warning)
            if code == WarningCode.BEYOND_MEMORY:  # Such a job does start, so a strict request accepts it.
                advice.append(warning)
            else:
                warnings.append(warning)
        if len(warnings) >= WARNINGS_MAX:
            break
    if warnings and context.declares("strict") and context.flag("strict"):
        raise WouldWait(warnings[:WARNINGS_MAX])
    warnings += advice
    return warnings[:WARNINGS_MAX]


async def _scheduler_warnings(context: RequestContext, owner: str, spec: JobSpec) -> list[WarningText]:
    """Return the scheduler's warnings, except those about a removed home node whose job is still readable."""
    services = context.services
    warnings = list(services.jobs.warnings(owner, spec))
    readable = set()
    if warnings:
        for dependency in spec.queueing.after:
            home = issuing_home(services, dependency.job)
            if home not in services.hosts.records.removed() and not services.hosts.records.is_dormant(home):
                continue
            if await get_from(context, home, f"{PREFIX}jobs/{dependency.job}?count=0") is None:
                break  # Each further request could wait for a timeout.
            readable.add(format_dependency(dependency))
    return [warning for warning in warnings if warning_subject(warning) not in readable]


def ineffective_options(services: Services, spec: JobSpec) -> Iterator[WarningText]:
    """Yield a warning for each option that is valid, but will not do what it says."""
    if spec.kind is JobKind.BATCH and spec.life.restart is Restart.ON_FAILURE:
        yield as_advice("--restart applies only to services. To retry a failed batch task, use --retries")
    if spec.files.artifacts and spec.is_batch_script and spec.gang is not None and spec.gang.nodes > 1:
        yield as_advice("only the files on the script's first node are stored, so gather the results there")
    if spec.script is not None and spec.gang is not None and spec.gang.nodes > 1 and not spec.has_leader:
        for name in filter(is_shared_file, dict.fromkeys((spec.script.stdout, spec.script.stderr))):
            text = f"only the first node writes {name}, and the others write {name}.1 and so on"
            yield as_advice(f"{text}, because NFS would lose lines. To choose the names, use %n, %N or %t")
    if spec.gang is not None and spec.gang.size > LISTED_PEERS_MAX:
        text = f"FOFOCA_PEERS is not set for more than {LISTED_PEERS_MAX:,} tasks"
        yield as_advice(f"{text}. The host name of rank N is job$FOFOCA_JOB_ID-N")
    for rule in spec.deploy.ingress_rules:
        if problem := host_name_problem(rule.host):
            yield as_advice(f"the ingress cannot serve {rule.host}, because {problem}. Check its spelling")
    # Local accounts have a higher limit, and a default is not the user's choice.
    if spec.user is None and spec.script is None and spec.pids_max > max(DEFAULT_PIDS_MAX, services.admission.pids_max):
        limit = f"this node allows {services.admission.pids_max} processes per task"
        yield as_advice(f"--pids {spec.pids_max} may be lowered: {limit}. An operator can raise runtime.pids_max")


async def dependency_warnings(context: RequestContext, specs: Sequence[JobSpec]) -> list[WarningText]:
    """Return the warnings about dependencies on jobs that other home nodes do not have."""
    dependencies = [dependency for spec in specs for dependency in spec.queueing.after]
    by_home: dict[str, dict[int, None]] = {}
    for dependency in dependencies:
        home = home_of(context.services, dependency.job)
        if home is not None and home != context.services.node:
            by_home.setdefault(home, {})[dependency.job] = None
    missing: set[int] = set()
    for home, ids in by_home.items():
        missing.update(await _missing_jobs(context, home, list(ids)))
    return [_missing_job_warning(dependency) for dependency in dependencies if dependency.job in missing]


async def _missing_jobs(context: RequestContext, home: str, ids: list[int]) -> list[int]:
    """Return the first of the jobs that a home node does not have. An unreachable one may have all of them."""
    services = context.services
    if len(ids) > WARNINGS_MAX:
        try:
            ids = await services.peers.call(home, UNKNOWN_JOBS_METHOD, (context.principal.name, ids), FAN_OUT_TIMEOUT_S)
        except PeerError, Busy:
            return []
        ids = ids[:WARNINGS_MAX]
    return [id_ for id_ in ids if not await job_may_exist(context, home, id_)]


def _missing_job_warning(dependency: Dependency) -> WarningText:
    is_unsatisfiable = evaluate(dependency, JobProgress(known=False), 0.0) is DependencyState.NEVER
    consequence = "the dependency can never be satisfied" if is_unsatisfiable else "the dependency is ignored"
    text = f"{format_dependency(dependency)}: there is no such job, or it is no longer stored, so {consequence}"
    return as_delay(text, WarningCode.NEVER_MET if is_unsatisfiable else WarningCode.NOT_WAITED_FOR)
