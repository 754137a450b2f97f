"""Build the status of a site for gateways and users: its address, or the reason why it is not ready."""

from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.model.resources import Resources
from scheduler.model.site import SitePhase, SiteStatistics, SiteView
from scheduler.sites.site_state import HomeJobs, SiteState, location_of, running_application

FAILURES_REPORTED = 2
"""Number of container exits before readiness after which requests no longer wait for the site."""


def view_of(state: SiteState, jobs: HomeJobs, controller: str, now: float) -> SiteView:
    site = state.site
    is_held = state.phase is SitePhase.AWAKE and state.held_since_s is not None
    phase = SitePhase.STARTING if is_held else state.phase
    awake = phase is SitePhase.AWAKE
    broken = state.phase is SitePhase.BROKEN
    job = jobs.get(state.job)
    application, port = running_application(job, site)
    node, address, port = location_of(job if awake else None, port)
    is_frozen = state.phase in (SitePhase.FREEZING, SitePhase.FROZEN, SitePhase.THAWING)
    if is_frozen and job is not None:
        node = job.task(0).node
    reason, unschedulable, failing = _not_ready_reason(state, jobs, now)
    if is_held:
        reason = "its container is finishing its requests before it is replaced"
    return SiteView(
        key=site.key,
        owner=site.owner,
        phase=phase,
        keeper=controller,
        hosts=site.hosts,
        application=application,
        port=port,
        job=state.job,
        node=node,
        address=address,
        weight=site.weight,
        reason=state.reason or reason or state.update_error,
        retry_s=max(0.0, state.broken_until_s - now) if broken else 0.0,
        idle_for_s=max(0.0, now - state.used_s),
        open=sum(use.open for use in state.open.values()),
        fingerprint=state.fingerprint,
        revision=state.revision,
        hopeless=unschedulable,
        failing=failing,
        next_application=site.application if site.application != application else "",
        since=site.since,
        update_failed=bool(state.update_error) or state.is_update_rejected,
        awake_for_s=max(0.0, now - state.awake_s) if awake else 0.0,
        statistics=_statistics(state, job),
        draining=state.retired,
    )


def _statistics(state: SiteState, job: Job | None) -> SiteStatistics:
    spec = state.site.spec if job is None else job.spec
    is_measured = job is not None and state.measured in (None, (job.id, job.task(0).attempt))
    is_current = is_measured and state.phase is not SitePhase.STARTING
    return SiteStatistics(
        limit=Resources(spec.limit.cpu_milli, spec.limit.memory_bytes or spec.request.memory_bytes),
        pids_max=spec.pids_max,
        request_bytes=job.spec.request.memory_bytes if job is not None else 0,
        memory_bytes=state.needs.memory_bytes if is_current and state.needs is not None else 0,
        history=state.history,
    )


def describe_absence(jobs: HomeJobs, job_id: int, now: float) -> str:
    """Return why the node of a job's container does not respond, or "" if it does."""
    job = jobs.get(job_id)
    if job is None or not job.live:
        return ""
    node = job.task(0).node
    absence = jobs.absence(job, node, now)
    return f"its node {node} {absence}" if absence else ""


def _not_ready_reason(state: SiteState, jobs: HomeJobs, now: float) -> tuple[str, bool, bool]:
    """Return why a starting site is not ready, whether it is unschedulable, and whether its container keeps failing."""
    job = jobs.get(state.job) if state.phase is SitePhase.STARTING else None
    if job is None:
        return "", False, False
    task = job.task(0)
    if absence := describe_absence(jobs, job.id, now):
        return absence, False, False
    if phase_of(task) is Phase.RUNNING:
        _, port = running_application(job, state.site)
        return f"its container is running on {task.node}, but port {port} is not responding yet", False, False
    exit_count = task.tries - state.ignored_failures
    if exit_count >= FAILURES_REPORTED and task.reason:
        return f"its container exited {exit_count} times, most recently with: {task.reason}", False, True
    if job.waiting:
        explanation = jobs.explain(job.id)
        if any(block.kind == "dependency" for block in explanation.blocks):
            return "waiting until its previous container has exited, or has lost its lease", False, False
        too_small_nodes = max((dimension.never for dimension in explanation.short), default=0)
        excluded_nodes = sum(count for _, count in explanation.constraints)
        is_unschedulable = 0 < explanation.nodes <= too_small_nodes + excluded_nodes
        return explanation.summary, is_unschedulable, False
    return task.reason, False, False
