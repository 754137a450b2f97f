"""The schedule controller: start at most one job for each scheduled time.

Every node has all schedules (see `scheduler/services/definitions.py`), and one node controls each. Before it starts a
run, the controller requests a vote on that scheduled time from all nodes and needs a majority.

A node votes for only one controller per scheduled time, persists the vote, and never votes on an earlier time
afterwards. No scheduled time therefore gets two runs, even across a partition or a failover. Without a quorum, the run
waits. Votes also list the runs that are still active, whichever home node they have. A run whose home node
does not vote may still be active, so runs are skipped for the policy's `schedule_lost_grace_s`.

In a highly available cluster, the controller also claims the run in etcd, which grants one claim per scheduled time.
The claim replaces the majority, so runs start whenever etcd has a quorum.

A node whose clock disagrees with the majority neither votes nor controls. See also `clock_jumps.py`.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import takewhile
from math import ceil, inf

import msgspec
from msgspec.structs import replace

from scheduler.core.clock import format_time
from scheduler.core.effects import Effects
from scheduler.core.records import META, VOTE, Rows
from scheduler.executor.executor import Executor
from scheduler.home.dependencies import after_exits
from scheduler.home.jobs import Job
from scheduler.model.actions import ClaimRun
from scheduler.model.condition import shorten_text
from scheduler.model.errors import SchedulerError
from scheduler.model.events import RunClaimed, RunClaimsEnabled, SubmitJob
from scheduler.model.job import JobSpec, State
from scheduler.model.job_id import home_number
from scheduler.model.messages import BATCH_MAX, VoteRequest, VoteResponse
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.run_claim import RunClaim
from scheduler.model.schedule import (
    Missed,
    Overlap,
    Run,
    Schedule,
    parse_run_key,
    run_key,
)
from scheduler.model.service import Service, service_key
from scheduler.placement.node import Membership, Node
from scheduler.schedules.clock_jumps import AHEAD_S, is_ahead, rewind
from scheduler.schedules.times import ScheduleTimes
from scheduler.services.definitions import SCHEDULE_KIND, Definitions
from scheduler.settings.shared import Component, Shared
from scheduler.sites.site_state import HomeJobs

VOTE_RETRY_S = 1.0
RECHECK_S = 60.0
"""Interval at which the next scheduled time is recomputed, because the wall clock may be adjusted."""
LATE_S = 60.0
"""A run that could not start within this time has missed its scheduled time."""
ROUNDS_MAX = 4
UNCONFIRMED_MAX = 16
HOST_RESPONDS = (Membership.ALIVE, Membership.DOWN)
STARTUP_DELAY_S = 0.5
"""Delay after startup in which a home node with a damaged ledger learns which job IDs it may issue."""


class Vote(msgspec.Struct, frozen=True, array_like=True):
    """The persisted last vote of this node for a schedule.

    An empty `node` closes that time to all controllers, for example because this node has started the run itself.
    """

    unix_s: int
    node: str = ""


@dataclass(slots=True)
class Ballot:
    """The votes that this node is collecting for one scheduled time.

    `jobs` lists earlier runs that are still active.
    """

    unix_s: int
    started_s: float
    next_request_s: float
    votes: dict[str, bool] = field(default_factory=dict)
    jobs: dict[int, None] = field(default_factory=dict)
    is_claimed: bool | None = None
    """Whether etcd has granted this node's claim, or None before its response."""
    unrecorded_by: str = ""
    """The node that claimed an earlier run which is missing from the schedule's history."""


class ScheduleController(Component):
    """The schedule controller of one node."""

    def __init__(self, shared: Shared, jobs: HomeJobs, executor: Executor, services: Definitions[Service]) -> None:
        super().__init__(shared)
        self._services = services
        self._jobs = jobs
        self._executor = executor
        self.definitions: Definitions[Schedule] = Definitions(SCHEDULE_KIND, shared)
        self._votes: dict[str, Vote] = {}
        self._ballots: dict[str, Ballot] = {}
        self._runs: dict[str, dict[int, int]] = {}
        """For each schedule, the unfinished runs whose home is this node, with their scheduled times."""
        self._lost_runs: dict[str, tuple[Job, float]] = {}
        """For each schedule, the latest local run that lost a task, and the time since which it has been lost."""
        self._absent_since_s: dict[str, float] = {}
        """The time at which each absent node failed or left."""
        self._claims_runs = False
        self._dirty: dict[str, None] = {}
        self._manual_unix_s = 0
        self._manual_runs: Counter[str] = Counter()
        """How often each schedule was started manually in the second `_manual_unix_s`."""
        self._settled_s = 0.0
        self._timers.handle(schedule=self.on_timer, schedule_failover=self.definitions.take_over)

    def restore(self, fx: Effects, rows: Rows, jobs: Iterable[Job]) -> None:
        """Load the schedules, their unfinished runs among `jobs`, and this node's stored approvals (votes) of runs."""
        self._settled_s = fx.now + STARTUP_DELAY_S
        for key, row in rows.get(META, {}).items():
            if key.startswith(VOTE):
                self._votes[key.removeprefix(VOTE)] = msgspec.msgpack.decode(row, type=Vote)
        for job in jobs:
            self._track_run(job)
        self.definitions.restore(fx, rows)

    # --- Events

    def on_job(self, job_id: int) -> None:
        """Track a changed local job if it is a run of a schedule. If it has finished, mark the schedule for a check."""
        job = self._jobs.get(job_id)
        if job is None:
            return
        key = self._track_run(job)
        if key and job.finished:
            self._dirty[key] = None

    def on_membership(self, fx: Effects, node: str) -> None:
        if self._view.membership(node) in HOST_RESPONDS:
            self._absent_since_s.pop(node, None)
        else:
            self._absent_since_s.setdefault(node, fx.now)

    def on_timer(self, fx: Effects, key: str) -> None:
        """Mark a schedule to be checked for a due run at the end of this event.

        The timer fires when a run is due, or while this node still needs the approval of other nodes to start one.
        """
        self._dirty[key] = None

    def on_suspensions(self, fx: Effects, users: frozenset[str]) -> None:
        """Mark the schedules of suspended or resumed users for a check.

        Runs that were due during a suspension are skipped.
        """
        for schedule in self.definitions.all():
            if schedule.owner in users:
                self._dirty[schedule.key] = None
                if schedule.keeper == self._me and schedule.owner not in self._job_policy.suspended:
                    done = max(schedule.done, int(self._wall.unix_s(fx.now)))
                    self.definitions.write(fx, schedule.key, replace(schedule, done=done), status_only=True)

    def on_vote_request(self, fx: Effects, controller: str, request: VoteRequest) -> None:
        """Approve or refuse the request of the node `controller` to start a schedule's due run.

        The response also lists the schedule's unfinished runs. No response is sent if the schedule is unknown here, or
        if the run's time is too far ahead of the local clock, or if that clock is wrong.
        """
        key = request.schedule
        if key in self._votes and request.unix_s < self._wall.unix_s(fx.now) + LATE_S and self._clock_agrees(fx):
            granted = self._vote(fx, key, Vote(request.unix_s, controller))
            fx.send(controller, VoteResponse(key, request.unix_s, granted, self._active_runs(key)))

    def on_older_ledger(self, fx: Effects) -> None:
        """Refuse from now on to approve the start of any run that was scheduled for a past time.

        The ledger was restored from an older copy, so this node may have approved such a run before and lost the
        record.
        """
        closing_vote = Vote(ceil(self._wall.unix_s(fx.now)))
        for key in tuple(self._votes):
            self._vote(fx, key, closing_vote)

    def on_voted(self, node: str, vote: VoteResponse) -> None:
        """Record whether another node voted to let this node start a schedule's due run."""
        ballot = self._ballots.get(vote.schedule)
        if ballot is not None and ballot.unix_s == vote.unix_s:
            ballot.votes[node] = vote.granted
            ballot.jobs.update(dict.fromkeys(vote.jobs))
            self._dirty[vote.schedule] = None

    def on_claims_enabled(self, _fx: Effects, event: RunClaimsEnabled) -> None:
        self._claims_runs = event.enabled

    def on_claimed(self, _fx: Effects, event: RunClaimed) -> None:
        """Record whether etcd has granted this node's claim to a schedule's due run."""
        claim = event.claim
        previous = event.previous
        ballot = self._ballots.get(claim.schedule)
        schedule = self.definitions.get(claim.schedule)
        if ballot is None or schedule is None or ballot.unix_s != claim.unix_s:
            return
        ballot.is_claimed = claim.wins_over(previous)
        if previous is not None and schedule.done < previous.unix_s < claim.unix_s:
            ballot.unrecorded_by = previous.node
        self._dirty[claim.schedule] = None

    def flush(self, fx: Effects) -> None:
        """Reconcile every schedule that changed or became due during the current event."""
        for _ in range(ROUNDS_MAX):
            keys = {**self.definitions.changed, **self._dirty}
            self.definitions.changed.clear()
            self._dirty.clear()
            for key in keys:
                self._reconcile(fx, key)
            if not keys:
                break

    # --- Starting runs

    def start_manually(self, fx: Effects, schedule: Schedule, unix_s: int) -> Run:
        """Start an additional run, which needs no approval. Raises the errors of a submission.

        It gets a job of its own even if another run started in the same second.
        """
        if unix_s != self._manual_unix_s:
            self._manual_unix_s = unix_s
            self._manual_runs.clear()
        self._manual_runs[schedule.key] += 1
        return self._submit(fx, schedule, schedule.spec, unix_s, self._manual_runs[schedule.key])

    def start(self, fx: Effects, schedule: Schedule, unix_s: int, running: Iterable[int] = ()) -> Run:
        """Submit the job for one run of a schedule. Return a `Run` with the job ID or the reason for skipping it.

        `running` lists the jobs of unfinished earlier runs, to which the schedule's overlap policy applies. The caller
        must first obtain the approval of a majority of the nodes.
        """
        spec = schedule.spec
        running = list(running)
        if running and schedule.overlap is not Overlap.REPLACE:
            local_jobs = [job for job in map(self._jobs.get, running) if job is not None]
            pending_job = next((job.id for job in local_jobs if job.waiting), 0)
            if pending_job:
                return Run(unix_s, why=f"job {pending_job} is still pending")
            if schedule.overlap is Overlap.SKIP:
                return Run(unix_s, why=f"job {running[-1]} is still running")
        awaited = [] if schedule.overlap is Overlap.REPLACE else running
        try:
            if self.job_of(schedule, spec).is_sole_writer:
                awaited = [*running, *_possible_writers(schedule)]
            spec = after_exits(spec, awaited, self._jobs.get, self._number)
            return self._submit(fx, schedule, spec, unix_s)
        except SchedulerError as error:
            return Run(unix_s, why=str(error))

    def job_of(self, schedule: Schedule, spec: JobSpec) -> JobSpec:
        """Return `spec` as a schedule submits it now. Raises UnknownService if the schedule's service is gone."""
        if not schedule.service:
            return spec
        return in_service_environment(spec, self._services.require(service_key(schedule.owner, schedule.service)))

    def _submit(self, fx: Effects, schedule: Schedule, spec: JobSpec, unix_s: int, manual: int = 0) -> Run:
        spec = self.job_of(schedule, spec)
        submission = SubmitJob(schedule.owner, spec, self._wall.unix_s(fx.now), run_key(schedule.name, unix_s, manual))
        job_id = self._jobs.submit(fx, submission)
        self._runs.setdefault(schedule.key, {})[job_id] = unix_s
        return Run(unix_s, job_id)

    # --- Internals

    def _track_run(self, job: Job) -> str:
        """Track a job while it is an unfinished run. Return its schedule's key, or "" if the job is not a run."""
        name, unix_s = parse_run_key(job.record.key)
        if not name:
            return ""
        key = f"{job.record.owner}/{name}"
        runs = self._runs.setdefault(key, {})
        if job.finished:
            runs.pop(job.id, None)
            if any(task.state is State.LOST for task in job.tasks.values()):
                self._lost_runs[key] = job, self._wall.now
        else:
            runs[job.id] = unix_s
        if not runs:
            del self._runs[key]
        return key

    def _active_runs(self, key: str) -> tuple[int, ...]:
        """Return the unfinished runs whose home is this node, and those that run here for unreachable home nodes."""
        allocations = (occupant.allocation for occupant in self._executor.occupants())
        schedule = self.definitions.get(key)
        name = (schedule.owner, schedule.spec.name) if schedule is not None else ()
        orphans = (
            allocation.id.job
            for allocation in allocations
            if (allocation.owner, allocation.spec.name) == name and not self._view.alive(allocation.home)
        )
        return tuple(dict.fromkeys((*self._runs.get(key, ()), *orphans, *self._unreachable_run(key))))[:BATCH_MAX]

    def _unreachable_run(self, key: str) -> tuple[int, ...]:
        """Return a schedule's latest lost run if its container may still be running on an unreachable host."""
        schedule = self.definitions.get(key)
        view = self._view
        if key not in self._lost_runs or schedule is None:
            return ()
        job, lost_s = self._lost_runs[key]
        lost = (task for task in job.tasks.values() if task.state is State.LOST)
        nodes = (task.node for task in lost if task.result is None or task.result.estimated)
        is_unreachable = any(view.get(node) and not view.has_host(node) and node not in view.removed for node in nodes)
        _, scheduled_time = parse_run_key(job.record.key)
        is_latest = not any(run.job and run.unix_s > scheduled_time for run in schedule.runs)
        run_s_max = (job.spec.time_limit_s or inf) + job.spec.stop_grace_s
        stopped_s = lost_s + min(run_s_max, self._settings.policy.schedule_lost_grace_s)
        if is_unreachable and is_latest and self._wall.now < stopped_s:
            return (job.id,)
        del self._lost_runs[key]
        return ()

    def _is_given_up(self, now: float, node: str) -> bool:
        """Return whether a host has been absent for so long that its runs no longer block new ones."""
        if self._view.membership(node) in HOST_RESPONDS:
            return False
        policy = self._settings.policy
        absent_s = now - self._absent_since_s.get(node, self._settled_s)
        return absent_s >= max(policy.schedule_lost_grace_s, policy.batch_lost_grace_s)

    def _vote(self, fx: Effects, key: str, vote: Vote) -> bool:
        """Store this node's vote on which controller may start a scheduled run, and return True.

        Return False if this node has already voted for another controller or on a later run.
        """
        old = self._votes.get(key)
        schedule = self.definitions.get(key)
        unix_s = self._wall.unix_s(fx.now)
        if old and schedule and is_ahead(old.unix_s, unix_s) and not is_ahead(schedule.done, unix_s):
            # The vote was cast while the clock was ahead. The schedule itself records the times that ran early.
            old = Vote(max(schedule.done, int(unix_s - LATE_S)))
        if old is not None and old != vote:
            if old.unix_s > vote.unix_s:
                return False
            # A vote without a node may replace a vote on the same time, because it only closes that time.
            if old.unix_s == vote.unix_s and vote.node:
                return False
        if old != vote:
            self._votes[key] = vote
            fx.put(META, VOTE + key, fx.row(vote))
        return True

    def _reconcile(self, fx: Effects, key: str) -> None:
        schedule = self.definitions.get(key)
        unix_s = self._wall.unix_s(fx.now)
        if schedule is None:
            self._ballots.pop(key, None)
            if self._votes.pop(key, None) is not None:
                fx.delete(META, VOTE + key)
            self._lost_runs.pop(key, None)
            return
        if not self._clock_agrees(fx):
            self._ballots.pop(key, None)
            self._timers.set(("schedule", key), fx.now + VOTE_RETRY_S)
            return
        if key not in self._votes:
            # This node may have voted on earlier times and lost its ledger since.
            self._vote(fx, key, Vote(int(unix_s)))
        runs = tuple(map(self._with_final_state, schedule.runs))
        if runs != schedule.runs:
            schedule = replace(schedule, runs=runs)
            self.definitions.write(fx, key, schedule, status_only=True)
        if schedule.overlap is Overlap.REPLACE:
            newest = max(((run.unix_s, run.job) for run in schedule.runs if run.job), default=(0, 0))
            self._jobs.cancel_unfinished(
                fx, *(id_ for id_, scheduled_time in self._runs.get(key, {}).items() if (scheduled_time, id_) < newest)
            )
        paused = schedule.paused or schedule.owner in self._job_policy.suspended
        if schedule.keeper == self._me and not paused and self.definitions.can_control(self._me):
            self._check_due(fx, schedule, unix_s)
        else:
            self._ballots.pop(key, None)
            self.definitions.schedule_failover(fx, schedule)

    def _clock_agrees(self, fx: Effects) -> bool:
        return self._executor.reporter.clock_check.agrees(fx.now, self._wall.unix_s(fx.now))

    def _with_final_state(self, run: Run) -> Run:
        """Return a run with its final state filled in, if it is a finished job whose home is this node."""
        job = self._jobs.get(run.job) if run.job and not run.state else None
        if job is not None and job.finished:
            failure = job.last_failure if job.state in (State.FAILED, State.LOST) else None
            return replace(run, state=job.state.value, why=shorten_text(failure.reason) if failure else "")
        return run

    def _check_due(self, fx: Effects, schedule: Schedule, unix_s: float) -> None:
        """Request the other nodes' approval to start a schedule's due run, or set a timer if no run is due.

        A run that is too late is recorded as skipped if the schedule does not catch up on missed runs.
        """
        key = schedule.key
        times = ScheduleTimes(schedule.every, schedule.timezone, schedule.born)
        rewound = rewind(schedule, unix_s)
        if rewound is not None:
            text = f"continues after a clock correction; it had already reached {format_time(schedule.done)}"
            self.emit_event(fx, schedule, NoticeKind.SCHEDULE_CHANGED, text)
            self.definitions.write(fx, key, rewound, status_only=True)
            return
        scheduled_time = times.last(unix_s, schedule.done)
        first_early_unix_s, last_early_unix_s = schedule.early
        if scheduled_time and fx.now < self._settled_s:
            self._timers.set(("schedule", key), self._settled_s)
        elif not scheduled_time:
            self._ballots.pop(key, None)
            if following := times.next(unix_s):
                at_s = self._wall.to_monotonic(following) + 0.001
                self._timers.set(("schedule", key), min(at_s, fx.now + RECHECK_S))
        elif first_early_unix_s <= scheduled_time <= last_early_unix_s:
            self._record_outcome(
                fx, schedule, Run(scheduled_time, why="it was due earlier, when the clocks were ahead")
            )
        elif schedule.missed is Missed.NONE and unix_s > scheduled_time + LATE_S:
            self._record_outcome(fx, schedule, Run(scheduled_time, why="no node could start it in time"))
        else:
            self._collect_votes(fx, schedule, scheduled_time)

    def _collect_votes(self, fx: Effects, schedule: Schedule, scheduled_time: int) -> None:
        """Request each node's approval (vote) to start a due run, and start the run once a majority has approved.

        This prevents two nodes from starting the same run. The run is recorded as skipped if this node or too many
        others refuse, because it may already have started elsewhere.
        """
        key = schedule.key
        me = self._me
        ballot = self._ballots.get(key)
        if ballot is None or ballot.unix_s != scheduled_time:
            ballot = self._ballots[key] = Ballot(scheduled_time, started_s=fx.now, next_request_s=fx.now)
        ballot.votes[me] = self._vote(fx, key, Vote(scheduled_time, me))
        silent = [peer for peer in self.definitions.peers() if peer not in ballot.votes]
        if fx.now >= ballot.next_request_s:
            ballot.next_request_s = fx.now + VOTE_RETRY_S
            for node in silent:
                fx.send(node, VoteRequest(key, scheduled_time))
            if self._claims_runs and ballot.is_claimed is None and ballot.votes[me]:
                unix_s = self._wall.unix_s(fx.now)
                horizon_unix_s = 0 if is_ahead(schedule.done, unix_s) else ceil(unix_s + AHEAD_S)
                fx.act(ClaimRun(RunClaim(key, scheduled_time, me, horizon_unix_s)))
        verdict = self._verdict(ballot)
        if verdict is False:
            absent = tuple(node.name for node in self._voters() if not node.alive)[:UNCONFIRMED_MAX]
            skipped = Run(scheduled_time, why="an unreachable node may already have started it")
            self._record_outcome(fx, replace(schedule, unconfirmed=absent), skipped)
        elif verdict and (not silent or fx.now >= ballot.started_s + VOTE_RETRY_S):
            self._vote(fx, key, Vote(scheduled_time))
            self._start_approved(fx, schedule, ballot)
        else:
            self._timers.set(("schedule", key), ballot.next_request_s)

    def _verdict(self, ballot: Ballot) -> bool | None:
        """Return whether this node may start a run, or None if that is not decided yet.

        Unreachable hosts count as voters, and removed hosts do not.
        """
        voters = {node.name for node in self._voters()} - self._view.removed
        votes = [granted for node, granted in ballot.votes.items() if node in voters]
        needed = len(voters) // 2 + 1
        if not ballot.votes[self._me] or ballot.is_claimed is False or votes.count(False) > len(voters) - needed:
            return False
        if ballot.is_claimed:
            return True
        if votes.count(True) >= needed and not self._claims_runs:
            return True
        return None

    def _voters(self) -> list[Node]:
        """Return all nodes but the sleeping hosts. Hosts sleep only if etcd, and not a majority, approves the runs."""
        return [node for node in self._view.nodes() if node.alive or not (node.power.may_be_off and self._claims_runs)]

    def _start_approved(self, fx: Effects, schedule: Schedule, ballot: Ballot) -> None:
        """Start a run that a majority has approved, unless an earlier run may be active on a node that did not vote."""
        accounted_for = ballot.votes.keys() | (self._view.removed - self._view.handing_over)
        non_voters = (node for node in self._voters() if node.name not in accounted_for)
        silent = {node.name: node.number for node in non_voters if not self._is_given_up(fx.now, node.name)}
        unconfirmed = dict.fromkeys((*schedule.unconfirmed, ballot.unrecorded_by))
        schedule = replace(schedule, unconfirmed=tuple(node for node in unconfirmed if node in silent))
        running = dict.fromkeys((*ballot.jobs, *self._active_runs(schedule.key)))
        reasons = [f"{node} is unreachable and may have started an earlier run" for node in schedule.unconfirmed]
        for job in (run.job for run in schedule.runs if run.job and not run.state):
            by_number = (name for name, number in silent.items() if number == home_number(job))
            home = self._view.home_of(job) or next(by_number, "")
            if home in silent and (job not in running or schedule.overlap is Overlap.REPLACE):
                reasons.append(f"job {job} may still be running, and its home node {home} is unreachable")
        lost = (*self._unreachable_run(schedule.key), *(run.job for run in schedule.runs if run.state == State.LOST))
        for job in lost:
            if job in running:
                reasons.append(f"job {job} was lost on an unreachable host, and may still be running there")
        if reasons:
            run = Run(ballot.unix_s, why=reasons[-1])
        else:
            run = self.start(fx, schedule, ballot.unix_s, running)
        self._record_outcome(fx, schedule, run)

    def _record_outcome(self, fx: Effects, schedule: Schedule, run: Run) -> None:
        """Add a started or skipped run to a schedule's history, and emit events for skipped and missed runs."""
        first = ScheduleTimes(schedule.every, schedule.timezone, schedule.born).next(schedule.done)
        if first < run.unix_s:
            self.emit_event(fx, schedule, NoticeKind.SCHEDULE_MISSED, f"missed its runs since {format_time(first)}")
        if not run.job:
            text = f"skipped the run at {format_time(run.unix_s)}"
            self.emit_event(fx, schedule, NoticeKind.SCHEDULE_SKIPPED, format_notice_text(text, run.why))
        self._ballots.pop(schedule.key, None)
        runs = schedule.history_with(run)
        self.definitions.write(fx, schedule.key, replace(schedule, done=run.unix_s, runs=runs), status_only=True)

    @staticmethod
    def emit_event(fx: Effects, schedule: Schedule, kind: NoticeKind, text: str, by: str = "") -> None:
        """Emit an event about a schedule."""
        fx.notify(Notice(kind, text, owner=schedule.owner, service=schedule.name, by=by))


def in_service_environment(spec: JobSpec, service: Service) -> JobSpec:
    """Return a job with a service's image, variables, secrets, configs, user, directory and networks.

    They come from the latest healthy version, so a failing release does not affect the job. The job's own values take
    precedence. Volumes are left out, because the job would write to them beside the service.
    """
    source = service.spec_of(service.proven or service.version) or service.versions[-1].spec
    inherited = source.files.without_secret_sources()
    secrets = {secret.name: secret for secret in (*inherited.secrets, *spec.files.secrets)}
    configs = {config.target: config for config in (*inherited.configs, *spec.files.configs)}
    contents = {content.target: content for content in (*inherited.contents, *spec.files.contents)}
    files = replace(
        spec.files, secrets=tuple(secrets.values()), configs=tuple(configs.values()), contents=tuple(contents.values())
    )
    networking = replace(
        spec.networking,
        segments=source.networking.segments,
        isolated=source.networking.isolated,
        internal=spec.networking.internal or source.networking.internal,
    )
    return replace(
        spec,
        image=source.image,
        image_digest=source.image_digest,
        env=tuple(sorted((dict(source.env) | dict(spec.env)).items())),
        files=files,
        project=source.project,
        networking=networking,
        security=replace(spec.security, user=spec.security.user or source.security.user),
        script=spec.script or (None if source.is_batch_script else source.script),
        literal_labels=spec.literal_labels or source.literal_labels,
    )


def _possible_writers(schedule: Schedule) -> list[int]:
    """Return the jobs of the runs since the last one that exited by itself. A cancelled run may not have stopped."""
    newest_first = sorted((run for run in schedule.runs if run.job), key=lambda run: run.unix_s, reverse=True)
    return [run.job for run in takewhile(lambda run: run.state not in (State.SUCCEEDED, State.FAILED), newest_first)]
