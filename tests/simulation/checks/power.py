"""Checks of the hosts that a plan has added as sleepers."""

from tests.simulation.checks.registry import Evidence, check, verdict
from tests.simulation.workload.sleepers import BOOT_S, MACHINE, STOP_S, WAKING

WAKE_S = STOP_S + 15
"""The time in which a host must be switched on for a job, even if it has only just been switched off."""
PLAIN_FIELDS = {"image", "argv", "name", "cpu_milli", "time_limit_s", "env", "on_lost", "attempts_max", "retries"}


@check
def no_job_waits_while_a_host_that_fits_it_sleeps(evidence: Evidence):
    if evidence.plan.workload not in WAKING or not evidence.plan.sleepers or _may_block_jobs(evidence):
        return
    for job, submission in evidence.submissions.items():
        body = submission.request.body
        start_unix_s = submission.received_unix_s
        end_unix_s = start_unix_s + WAKE_S
        is_plain = isinstance(body, dict) and body.keys() <= PLAIN_FIELDS and body.get("image") == "busybox"
        if not is_plain or body.get("cpu_milli", 0) >= 1000 * MACHINE.cpus or not evidence.is_calm(0, end_unix_s):
            continue
        if end_unix_s > evidence.history.plan_end_unix_s or _was_changed(evidence, job, end_unix_s):
            continue
        has_started = any(run.started_unix_s < end_unix_s for run in evidence.runs_of[job])
        hosts = [evidence.cluster.hosts[name] for name in evidence.plan.sleeper_names if name in evidence.machines]
        were_off = [host.name for host in hosts if not host.was_powered(start_unix_s, end_unix_s + BOOT_S)]
        yield verdict(has_started or not were_off, end_unix_s, f"job {job} waits while {were_off} sleep")


@check
def cordoned_hosts_stay_off(evidence: Evidence):
    end_unix_s = evidence.history.plan_end_unix_s
    for name in set(evidence.plan.sleeper_names) - evidence.machines.keys():
        was_on = evidence.cluster.hosts[name].was_powered(evidence.history.start_unix_s, end_unix_s)
        yield verdict(not was_on, end_unix_s, f"{name} was switched on")


def _may_block_jobs(evidence: Evidence) -> bool:
    """Return whether a limit, the queue policy or a gang's reservation can rightly keep a job from a free host."""
    changes = evidence.history.unrefused("(PUT|PATCH) /v1/settings/.*|POST /v1/users/.*")
    has_limits = any(change.request.arguments[0] != "ranking" for change in changes)
    has_gangs = any("gang" in str(submission.request.body) for submission in evidence.submissions.values())
    return has_limits or has_gangs or "scheduler.queue_policy" in evidence.plan.config


def _was_changed(evidence: Evidence, job: int, until_unix_s: float) -> bool:
    changes = evidence.history.unrefused("(POST|PATCH|DELETE) /v1/jobs/.*")
    requests = [change.request for change in changes if change.sent_unix_s < until_unix_s]
    return any(str(job) in f"{request.arguments} {request.body}" for request in requests)
