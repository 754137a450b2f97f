"""Record the usage and the kills of sites' containers, from their nodes' samples and from their results."""

from contextlib import suppress

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.model.errors import SchedulerError
from scheduler.model.events import UpdateJob
from scheduler.model.messages import SitesMeasured
from scheduler.model.resources import Resources, format_amount
from scheduler.model.site import SitePhase
from scheduler.model.task import Result
from scheduler.settings.shared import Component, Shared
from scheduler.sites.moves import SiteMoves
from scheduler.sites.needs import SiteNeeds
from scheduler.sites.site_state import HomeJobs, SiteState
from scheduler.sites.site_table import SiteTable
from scheduler.sites.steps import SiteSteps

OUTGROWN_S = 60.0
"""How long a running site uses more than its request before the request is raised."""
OVERSIZED = 1.5
"""The factor by which a frozen site's request must exceed its need before the request is lowered."""


class SiteMeasurements(Component):
    def __init__(
        self, shared: Shared, jobs: HomeJobs, sites: SiteTable, needs: SiteNeeds, steps: SiteSteps, moves: SiteMoves
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._sites = sites
        self._needs = needs
        self._steps = steps
        self._moves = moves

    def on_measured(self, fx: Effects, node: str, item: SitesMeasured) -> None:
        """Record a node's samples, and move the sites for which it has too little memory."""
        for sample in item.samples:
            state = self._sites.get(self._sites.by_job.get(sample.id.job, ""))
            if state is None:
                continue
            is_serving = sample.id.job == state.job and state.phase is not SitePhase.STARTING
            usage = Resources(sample.cpu_milli, sample.memory_bytes) if is_serving else None
            if is_serving:
                state.measured = sample.id.job, sample.id.attempt
            self._record(fx, state, sample.peak_bytes, usage)
            if sample.kills:
                text = f"the kernel killed a process on {node}, because the node had too little memory for it"
                self._record_kill(fx, state, (sample.id.job, sample.id.attempt), text)
            if sample.refused_forks and sample.id.job > state.limited_job:
                state.limited_job = sample.id.job
                text = f"reached its limit of {state.site.spec.pids_max} processes on {node}"
                state.add_incident(self._wall.unix_s(fx.now), text)
                self._steps.write_later(fx, state)
            if sample.target and is_serving:
                self._moves.relieve(fx, state, node, sample.target)
            elif is_serving:
                self._watch_request(fx, state, sample.memory_bytes)

    def _watch_request(self, fx: Effects, state: SiteState, used_bytes: int) -> None:
        """Raise the request of a site that has outgrown it, without a restart. A refusal is retried later."""
        job = self._jobs.running_job(state.job) if state.phase is SitePhase.AWAKE and not state.next_job else None
        if job is None or used_bytes <= job.spec.request.memory_bytes:
            state.outgrown_s = None
        elif state.outgrown_s is None:
            state.outgrown_s = fx.now
        elif fx.now - state.outgrown_s >= OUTGROWN_S:
            state.outgrown_s = fx.now
            self.raise_request(fx, state, job)

    def raise_request(self, fx: Effects, state: SiteState, job: Job) -> None:
        """Update a site's job to the request of a busy site, if that is larger."""
        needed_bytes = self._needed_bytes(fx, state, job)
        if needed_bytes > job.spec.request.memory_bytes:
            self._set_request(fx, job, needed_bytes)

    def _needed_bytes(self, fx: Effects, state: SiteState, job: Job) -> int:
        needed = self._needs.container_spec(fx.now, state.site, state, is_busy=True).request
        return min(needed.memory_bytes, job.spec.limit.memory_bytes)

    def _set_request(self, fx: Effects, job: Job, memory_bytes: int) -> None:
        request = replace(job.spec.request, memory_bytes=memory_bytes)
        with suppress(SchedulerError):  # A quota or another update prevents it, and the site keeps its request.
            self._jobs.update(fx, UpdateJob(job.id, replace(job.spec, request=request)))

    def on_frozen(self, fx: Effects, state: SiteState, memory_bytes: int) -> None:
        """Record the size of a frozen container, which may have been awake too briefly for a sample."""
        cpu_milli = state.needs.cpu_milli if state.needs is not None else 0
        state.measured = state.job, state.attempt
        self._record(fx, state, memory_bytes, Resources(cpu_milli, memory_bytes))
        # The first request of an unknown site is a guess. It must not decide whether there is capacity for a thaw.
        job = self._jobs.running_job(state.job)
        if job is not None:
            needed_bytes = max(self._needed_bytes(fx, state, job), state.history.peak_bytes)
            if needed_bytes * OVERSIZED < job.spec.request.memory_bytes:
                self._set_request(fx, job, needed_bytes)

    def on_job(self, fx: Effects, state: SiteState, job: Job) -> bool:
        """Record the result of a job's latest attempt. Return whether that attempt has just exited or been lost."""
        task = job.task(0)
        latest = task.previous[-1] if task.previous and not task.state.final else task
        result = latest.result
        if result is None and latest is not task and job.id == state.job and latest.attempt >= state.attempt:
            if state.phase in (SitePhase.STARTING, SitePhase.AWAKE, SitePhase.FREEZING):
                state.loss = latest.reason or f"{latest.node} failed"
            return True
        if result is None or state.last_result == (job.id, latest.attempt):
            return False
        state.last_result = job.id, latest.attempt
        self._record(fx, state, result.memory_peak_bytes)
        if result.oom_killed:
            self._record_kill(fx, state, state.last_result, _describe_kill(job, latest.node, result))
        return True

    def on_ready(self, fx: Effects, state: SiteState, node: str) -> None:
        """Record where a site runs after a move or the loss of its container."""
        if state.departure is not None:
            source, reason = state.departure
            state.departure = None
            state.add_incident(self._wall.unix_s(fx.now), f"moved from {source} to {node}: {reason}", moves=1)
            self._steps.write_later(fx, state)
        if state.loss:
            state.measured = 0, 0  # A restored measurement belongs to the lost container.
            state.add_incident(self._wall.unix_s(fx.now), f"restarted on {node}: {state.loss}")
            state.loss = ""
            self._steps.write_later(fx, state)

    def _record(self, fx: Effects, state: SiteState, peak_bytes: int, usage: Resources | None = None) -> None:
        if self._needs.record(fx.now, state, peak_bytes, usage):
            self._steps.write_later(fx, state)

    def _record_kill(self, fx: Effects, state: SiteState, container: tuple[int, int], text: str) -> None:
        if container > state.last_killed:
            state.last_killed = container
            state.add_incident(self._wall.unix_s(fx.now), text, kills=1)
            self._steps.write_later(fx, state)


def _describe_kill(job: Job, node: str, result: Result) -> str:
    if result.evicted:
        return f"killed on {node}: {result.describe()}"
    return f"killed on {node}: it reached its memory limit of {format_amount('memory', job.spec.limit.memory_bytes)}"
