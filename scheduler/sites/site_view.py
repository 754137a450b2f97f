"""Shows a site as doors and users see it: where it answers, or why it does not yet."""

from __future__ import annotations

from scheduler.home.lifecycle import Phase, phase_of
from scheduler.model.site import SitePhase, SiteView
from scheduler.sites.site_state import HomeJobs, SiteState, place_of, started_as

TRIES_TOLD = 2
"""After so many ends of its container before it answered nobody is kept waiting for a site any more."""


def view_of(kept: SiteState, jobs: HomeJobs, keeper: str, now: float) -> SiteView:
    site, awake, broken = kept.site, kept.phase is SitePhase.AWAKE, kept.phase is SitePhase.BROKEN
    job = jobs.get(kept.job)
    application, port = started_as(job, site)
    node, address, port = place_of(job if awake else None, port)
    why, hopeless, failing = _why_not_yet(kept, jobs)
    return SiteView(
        key=site.key,
        owner=site.owner,
        phase=kept.phase,
        keeper=keeper,
        hosts=site.hosts,
        application=application,
        port=port,
        job=kept.job,
        node=node,
        address=address,
        weight=site.weight,
        reason=kept.reason or why or kept.lacking,
        retry_s=max(0.0, kept.broken_until_s - now) if broken else 0.0,
        idle_for_s=max(0.0, now - kept.used_s),
        open=sum(use.open for use in kept.open.values()),
        fingerprint=kept.fingerprint,
        revision=kept.revision,
        hopeless=hopeless,
        failing=failing,
        next_application=site.application if site.application != application else "",
        since=site.since,
        awake_for_s=max(0.0, now - kept.awake_s) if awake else 0.0,
    )


def _why_not_yet(kept: SiteState, jobs: HomeJobs) -> tuple[str, bool, bool]:
    """Return why a site that starts is not there yet, whether it can never be, and whether it fails to come up."""
    job = jobs.get(kept.job) if kept.phase is SitePhase.STARTING else None
    if job is None:
        return "", False, False
    task = job.task(0)
    if phase_of(task) is Phase.RUNNING:
        port = started_as(job, kept.site)[1]
        return f"its container is running on {task.node}, but port {port} is not responding yet", False, False
    failed = task.tries - kept.forgiven
    if failed >= TRIES_TOLD and task.reason:
        return f"its container exited {failed} times, most recently with: {task.reason}", False, True
    if job.waiting:
        why = jobs.explain(job.id)
        never = max((each.never for each in why.short), default=0) + sum(count for _, count in why.constraints)
        return why.summary, 0 < why.nodes <= never, False
    return task.reason, False, False
