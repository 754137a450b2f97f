"""Decide whether a job is eligible for the queue, based on holds, start times and dependencies.

This module computes each job's pending reasons, and durably records holds and their release. A job
with pending reasons is not sent to the leader or to any node. A job is re-evaluated only when an event concerns it,
never by a scan of all jobs.
"""

from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import Any

import msgspec

from scheduler.core.clock import format_time
from scheduler.core.effects import Effects
from scheduler.core.records import put_job
from scheduler.home import budget_limits, deadlines
from scheduler.home.artifacts import node_with_inputs
from scheduler.home.dependencies import (
    NAMED_MAX,
    NEVER_SATISFIED,
    DependencyState,
    combine,
    evaluate,
    format_dependency,
)
from scheduler.home.dependency_tracker import DependencyTracker
from scheduler.home.job_table import JobTable
from scheduler.home.job_watch import JobWatches
from scheduler.home.jobs import Job
from scheduler.home.known_homes import KnownHomes
from scheduler.home.partition_choice import follow_partitions
from scheduler.home.singletons import Singletons, singleton_name
from scheduler.home.task_eligibility import note_eligible
from scheduler.home.user_holds import (
    OPERATOR,
    RESTORED,
    SPECIAL_EXIT,
    fields_after_hold,
    fields_after_release,
    is_blocked,
)
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import HoldJob, ReleaseJob
from scheduler.model.formatting import abbreviate_list
from scheduler.model.job import JobSpec, OnLost, PendingReason
from scheduler.model.messages import SingletonQuery, SingletonResponse, WatchedJobStatus
from scheduler.model.ranges import Ranges, intersect_ranges, positions_in
from scheduler.model.row_sizes import row_specs
from scheduler.model.spec.queueing import Dependency, Unmet
from scheduler.model.timeline import timeline_of
from scheduler.settings.job_policy import OWNER_SUSPENDED
from scheduler.settings.shared import Component, Shared

RECHECK_S = 60.0
AWAITS_REPLACEMENT = "its node is unreachable, and its service has not replaced it yet"
AWAITS_LEDGER = "waiting for nodes to reconnect to etcd, so that its service's instances stay spread"
MAY_RUN_ELSEWHERE = "its home node's ledger was restored, possibly from another host that still runs the job"


class Eligibility(Component):
    """Maintains the pending reasons and the released tasks of one home's jobs."""

    def __init__(
        self, shared: Shared, jobs: JobTable, known_homes: KnownHomes, may_run: Callable[[int, float], bool]
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._clock = shared.job_policy.wall
        self._known_homes = known_homes
        self.safe_start_s: Callable[[Job], float] = lambda _job: -inf
        """Returns the time after which no earlier attempt of a job can be running, including attempts that the ledger
        has lost.
        """
        self._to_cancel: dict[int, str] = {}
        self._impossible_tasks: list[tuple[Job, tuple[int, int], str]] = []
        """The (job, indices, reason) of the tasks whose own dependencies have failed."""
        self._trackers: dict[int, DependencyTracker] = {}
        self._recheck_times: list[float] = []
        self.job_watches = JobWatches(shared, jobs, may_run)
        self.singletons = Singletons(shared, jobs)

    # --- Adding and removing jobs

    def check(self, owner: str, after: Iterable[Dependency]) -> None:
        """Raise InvalidSpec if a dependency refers to an ID of this home that is not a job of `owner`."""
        for dependency in after:
            job, _ = self._jobs.find(*dependency.target) or (None, None)
            is_own_job = job is not None and job.record.owner == owner
            if self._view.home_of(dependency.job) == self._me and not is_own_job:
                target = dependency.job if dependency.task is None else f"{dependency.job}_{dependency.task}"
                raise InvalidSpec(
                    "queueing.after.job",
                    target,
                    "You have no job with this ID, or it is no longer in the job history.",
                )

    def check_change(self, job: Job, spec: JobSpec) -> None:
        """Validate the dependencies that an update adds to a job. They must not form a cycle among this home's jobs."""
        former = set(job.spec.queueing.after)
        added = [dependency for dependency in spec.queueing.after if dependency not in former]
        self.check(job.record.owner, added)
        to_visit = [dependency.job for dependency in added]
        seen = set[int]()
        while to_visit:
            prerequisite, _ = self._jobs.resolve(to_visit.pop()) or (None, None)
            if prerequisite is job:
                raise InvalidSpec(
                    "queueing.after", job.id, "A job cannot depend on itself, or on a job that depends on it."
                )
            if prerequisite is not None and not prerequisite.finished and prerequisite.id not in seen:
                seen.add(prerequisite.id)
                to_visit += (dependency.job for dependency in prerequisite.spec.queueing.after)

    def replace_spec(self, fx: Effects, job: Job, spec: JobSpec) -> Job:
        """Replace and store a job's spec, track its new dependencies, and re-evaluate whether it may start."""
        former = job.spec.queueing
        queueing = spec.queueing
        if queueing.has_default_time and spec.time_limit_s != job.spec.time_limit_s:
            spec = msgspec.structs.replace(spec, queueing=msgspec.structs.replace(queueing, has_default_time=False))
        dependencies_changed = (former.after, former.singleton) != (queueing.after, queueing.singleton)
        if dependencies_changed:
            self.leave(fx, job)
        is_renamed = singleton_name(spec) != singleton_name(job.spec)
        if is_renamed:
            self.singletons.leave(fx, job)
        attempts = sum(task.attempt for task in job.tasks.values())
        job.record = job.record.before_update(spec, attempts, self._wall.unix_s(fx.now))
        job.replace_spec(spec)
        put_job(fx, job.record)
        if dependencies_changed:
            self.enter(fx, job)
        elif is_renamed:
            self.singletons.enter(fx, job)
        return self.review(fx, job)

    def unavailable_reason(self, dependency: Dependency) -> str:
        """Return the reason why the home of a dependency's job cannot report on it, or "" if it can."""
        if self._view.home_of(dependency.job) == self._me:
            return ""
        if unavailable_reason := self._known_homes.describe_job_home(dependency.job):
            return unavailable_reason
        home = self._view.home_of(dependency.job)
        lost = home is not None and timeline_of(self._view.timelines(home), dependency.job) is None
        if not lost:
            return ""
        return f"its home node, {home}, lost the record of that job, which may still be running"

    def enter(self, fx: Effects, job: Job) -> None:
        self.singletons.enter(fx, job)
        self.review(fx, job)

    def leave(self, fx: Effects, job: Job) -> None:
        if not job.stopping:
            self.singletons.leave(fx, job)
        self._timers.cancel(("eligibility", job.id))
        self._to_cancel.pop(job.id, None)
        if job.id in self._trackers:
            self._trackers.pop(job.id).close()

    def on_stopped(self, fx: Effects, job: Job) -> None:
        """Release the jobs that have waited for a job's cancelled tasks to exit."""
        job.stopping = None
        self.job_watches.job_changed(fx, job)
        if job.finished:
            self.singletons.leave(fx, job)

    def review(self, fx: Effects, job: Job) -> Job:
        """Recompute the reasons that prevent a job from starting, such as holds and dependencies, and return the job.

        A timer is set if a reason depends on the time.
        """
        self._recheck_times.clear()
        follow_partitions(fx, self._job_policy, job)
        if not job.finished:
            job.exclusive_demand = self._job_policy.exclusive_demand(job.record.owner, job.spec)
        was_blocked = bool(job.pending_reasons) and is_blocked(job)
        job.pending_reasons = () if job.finished else tuple(self._pending_reasons(fx, job))
        is_unblocked = was_blocked and not (is_blocked(job) or job.finished)
        if is_unblocked and job.tasks:
            note_eligible(job, self._clock.unix_s(fx.now), was_blocked=True)
        elif is_unblocked:
            job.record = msgspec.structs.replace(job.record, unblocked_unix_s=self._clock.unix_s(fx.now))
            put_job(fx, job.record)
        if self._recheck_times:
            # Also recheck periodically, because the wall clock may be adjusted in the meantime.
            self._timers.set(("eligibility", job.id), min(*self._recheck_times, fx.now + RECHECK_S))
        return job

    def preview_reasons(self, owner: str, spec: JobSpec, now: float) -> Iterator[PendingReason]:
        """Yield the pending reasons that a new job would have, without changing anything.

        A dependency on a job of another home counts as unsatisfied unless this home already watches that job.
        """
        queueing = spec.queueing
        if queueing.hold:
            yield PendingReason("hold", "the job would be held until it is released")
        if owner in self._job_policy.suspended:
            yield PendingReason("hold", OWNER_SUSPENDED, "operator-hold")
        if queueing.begin_unix_s > self._clock.unix_s(now):
            yield PendingReason("begin", f"scheduled to start at {format_time(queueing.begin_unix_s)}")
        yield from (reason for reason, _ in self._job_policy.pending_reasons(spec, now))
        if queueing.singleton:
            yield from self.singletons.preview_reasons(owner, spec.name)
        states = [
            evaluate(dependency, self.job_watches.peek(dependency.target, owner, now), now)
            for dependency in queueing.after
        ]
        outcome = combine(states, queueing.after_any)
        if outcome is not DependencyState.MET:
            prefix = NEVER_SATISFIED if outcome is DependencyState.NEVER else "depends on"
            unmet = (dependency for dependency, state in zip(queueing.after, states, strict=True) if state is outcome)
            names = abbreviate_list(list(map(format_dependency, unmet)), NAMED_MAX)
            yield PendingReason("dependency", f"{prefix} {names}")

    def changed(self, fx: Effects, job: Job) -> None:
        """Record a local job's start time if all its tasks have started, and notify the jobs that depend on it."""
        if job.begun_s is None and job.all_started:
            job.begun_s = fx.now
        if job.finished:
            job.eligible_times = None
        elif job.spec.array is not None:
            note_eligible(job, self._clock.unix_s(fx.now))
        self.job_watches.job_changed(fx, job)

    def pop_cancellations(self) -> Iterator[tuple[Job, str, Ranges]]:
        """Remove and yield the (job, reason, positions) of each cancellation. Empty positions mean the whole job."""
        pending, self._to_cancel = self._to_cancel, {}
        for job_id, reason in pending.items():
            job = self._jobs[job_id]
            yield job, reason, job.never_released if job.waits_per_task and not job.pending_reasons else ()
        while self._impossible_tasks:
            job, indices, reason = self._impossible_tasks.pop()
            if positions := intersect_ranges(positions_in(job.indices, (indices,)), job.never_released):
                yield job, reason, positions

    # --- Events

    def hold(self, fx: Effects, job: Job, event: HoldJob) -> Job:
        """Hold a job or some of its tasks. An operator's hold takes precedence over an owner's."""
        positions = job.select_positions(event.tasks)
        fields = fields_after_hold(job, positions, operator=event.operator, special_exit=event.special_exit)
        return self._update_holds(fx, job, fields)

    def hold_restored(self, fx: Effects, job: Job) -> Job:
        """Put a job from a restored ledger on hold until a user confirms that the ledger's former host is off."""
        return self._update_holds(fx, job, {"held": job.record.held or RESTORED})

    def release(self, fx: Effects, job: Job, event: ReleaseJob) -> Job:
        fields = fields_after_release(job, job.select_positions(event.tasks), operator=event.operator)
        return self._update_holds(fx, job, fields)

    def _update_holds(self, fx: Effects, job: Job, fields: dict[str, Any]) -> Job:
        before = job.record.holds
        job.record = msgspec.structs.replace(job.record, **fields)
        put_job(fx, job.record)
        if job.record.holds != before:
            job.apply_holds()
        return self.review(fx, job)

    def on_message(
        self, fx: Effects, home: str, item: WatchedJobStatus | SingletonQuery | SingletonResponse
    ) -> list[Job]:
        """Handle another home's message. Re-evaluate and return the local jobs that it affects."""
        match item:
            case WatchedJobStatus():
                return self.on_watched_job_status(fx, home, item)
            case SingletonQuery():
                return [self.review(fx, job) for job in self.singletons.on_singleton_query(fx, home, item)]
            case SingletonResponse():
                job = self.singletons.on_singleton_response(fx, home, item)
                return [self.review(fx, job)] if job is not None else []

    def on_watched_job_status(self, fx: Effects, sender: str | None, status: WatchedJobStatus) -> list[Job]:
        """Handle the status of a watched job. Re-evaluate and return the jobs that depend on it."""
        jobs = [self._jobs[job_id] for job_id in self.job_watches.on_watched_job_status(fx, sender, status)]
        for job in jobs:
            tracker = self._trackers[job.id]
            tracker.on_status((status.job, status.task))
            is_final = tracker.release_tasks(fx, status)
            if is_final and tracker.corresponding and job.spec.queueing.unmet is Unmet.CANCEL and job.never_released:
                name = format_dependency(tracker.corresponding)
                self._to_cancel[job.id] = f"{name}: the corresponding task did not succeed"
            self.review(fx, job)
        return jobs

    # --- Helpers

    def _pending_reasons(self, fx: Effects, job: Job) -> Iterator[PendingReason]:
        queueing = job.spec.queueing
        held = job.record.held
        if job.paused_until_s and fx.now < job.paused_until_s:
            self._recheck_times.append(job.paused_until_s)
            yield PendingReason("pause", "the job is being updated")
        if job.is_parked:
            yield PendingReason("pause", AWAITS_REPLACEMENT if job.ledger_wait is None else AWAITS_LEDGER)
        if held == RESTORED:
            text = f"{MAY_RUN_ELSEWHERE} (run `fofoca job release {job.id}` once that host is off)"
            yield PendingReason("hold", text)
        elif held == OPERATOR:
            text = f"held by an operator (only an operator can run `fofoca job release {job.id}`)"
            yield PendingReason("hold", text, "operator-hold")
        elif held:
            text = f"held by its owner (run `fofoca job release {job.id}` to release it)"
            yield PendingReason("hold", text, SPECIAL_EXIT if held == SPECIAL_EXIT else "")
        if job.record.owner in self._job_policy.suspended:
            yield PendingReason("hold", OWNER_SUSPENDED, "operator-hold")
        if queueing.begin_unix_s > self._clock.unix_s(fx.now):
            self._recheck_times.append(self._clock.to_monotonic(queueing.begin_unix_s))
            text = f"scheduled to start at {format_time(queueing.begin_unix_s)}"
            yield PendingReason("begin", f"{text} (run `fofoca job update {job.id} --begin now` to start it sooner)")
        yield from self._deadline_reasons(fx, job)
        safe_start_s = self.safe_start_s(job) if job.spec.on_lost is OnLost.SINGLE else -inf
        if safe_start_s > fx.now:
            self._recheck_times.append(safe_start_s)
            yield PendingReason(
                "begin", "its home node's ledger was restored, and an unrecorded attempt may still be running"
            )
        for reason, recheck_s in self._job_policy.pending_reasons(job.spec, fx.now):
            self._recheck_times.append(recheck_s)
            yield reason
        yield from self._limit_reasons(job)
        yield from budget_limits.pending_reasons(self._job_policy, job)
        if queueing.singleton:
            yield from self.singletons.pending_reasons(job)
        if queueing.after:
            yield from self._dependency_reasons(fx, job)

    def _limit_reasons(self, job: Job) -> Iterable[PendingReason]:
        """Return the limits that block a whole job. Those that block only some sizes of rows become its `oversized`."""
        owner = job.record.owner
        if job.row_sizes is None:
            return self._job_policy.limit_reasons(owner, job.planning_spec, job.exclusive_demand.total)
        by_size = (tuple(self._job_policy.limit_reasons(owner, spec, None)) for spec in row_specs(job.spec).values())
        job.oversized = {number: reasons for number, reasons in enumerate(by_size) if reasons}
        return ()

    def _deadline_reasons(self, fx: Effects, job: Job) -> Iterator[PendingReason]:
        if not job.spec.queueing.deadline_unix_s:
            return
        latest_start_s = self._clock.to_monotonic(deadlines.latest_start_unix_s(job.spec))
        if fx.now < latest_start_s:
            self._recheck_times.append(latest_start_s)
        else:
            yield deadlines.TOO_LATE

    def _dependency_reasons(self, fx: Effects, job: Job) -> Iterator[PendingReason]:
        if job.id not in self._trackers:
            self._trackers[job.id] = DependencyTracker(fx, job, self.job_watches)
        tracker = self._trackers[job.id]
        tracker.update(fx)
        self._impossible_tasks += ((job, tasks, reason) for tasks, reason in tracker.impossible_tasks)
        tracker.impossible_tasks.clear()
        if tracker.next_update_s < inf:
            self._recheck_times.append(tracker.next_update_s)
        if tracker.outcome is DependencyState.WAITS:
            yield PendingReason("dependency", tracker.explain(self.unavailable_reason))
        elif tracker.outcome is DependencyState.NEVER:
            text = tracker.explain(self.unavailable_reason)
            if job.spec.queueing.unmet is Unmet.CANCEL:
                self._to_cancel[job.id] = text
            yield PendingReason("dependency", text + tracker.advice(), "never-met")
        elif job.input_node is None:
            job.input_node = node_with_inputs(self._jobs, job)
