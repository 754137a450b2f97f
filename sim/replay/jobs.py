"""Replay batch jobs on a pool of identical processors.

The replay loop uses the actual run times. The planner receives only the estimates, unless the replay is clairvoyant.
Events are handled one at a time, and nothing is random. At equal timestamps, submissions come first in trace order,
then job ends in start order, and then planner wake-ups.
"""

import gc
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from heapq import heappop, heappush
from math import inf
from typing import NamedTuple

from sim.errors import BadValue
from sim.replay.agents_queue import AgentsQueue
from sim.replay.backfill import PLANNERS, Planner
from sim.replay.checked_planner import CheckedPlanner
from sim.replay.job_resolver import JobResolver, Rules
from sim.replay.job_shapes import Host
from sim.replay.overcommitted_queue import OvercommittedQueue
from sim.replay.sleeping import IdleTime
from sim.replay.watching import requests_stop
from sim.replay.workload import Details, Workload

WATCH_EVERY_EVENTS = 512
GC_THRESHOLDS = 200_000, 3, 3
AGENTS = "fofoca"
"""The name of the policy that uses the agents' real queue."""

Watch = Callable[[int, float], bool | None]


class RunInterval(NamedTuple):
    """An interval in which one processor of a job ran on a node. Nodes are numbered from 0."""

    start_s: float
    end_s: float
    node: int


class StartTimes(list[float | None]):
    """Start times, with further results by job. Programs unpack `Schedule`, so it cannot gain a field."""

    def __init__(self, last: Iterable[float | None], first: Mapping[int, float], *, on_nodes: bool = False) -> None:
        super().__init__(last)
        self.first = first
        self.on_nodes = on_nodes
        """Whether jobs received their exact requests, which can be fractions of cores."""
        self.dropped: Mapping[int, str] = {}
        self.preempted: Mapping[int, int] = {}
        self.evicted: Mapping[int, int] = {}
        self.slowed: Collection[int] = ()
        self.overruns: Collection[int] = ()
        """The jobs that exceed their time limits only because they were slowed."""
        self.lost_core_s = 0.0
        self.idle_time = IdleTime()
        """It is measured only if hosts may sleep."""


class Schedule(NamedTuple):
    """The result of replaying a batch workload."""

    workload: Workload
    processors: int
    policy: str
    clairvoyant: bool
    starts_s: list[float | None]
    """The start time of each job, or None if the job did not start."""
    until_s: float
    """The time at which the replay stopped. If it was interrupted, later starts and ends are unknown."""
    complete: bool
    """Whether the whole workload was replayed."""
    events: int
    ran: Sequence[RunInterval] = ()
    """The nodes on which jobs ran, if nodes were simulated."""

    @property
    def first_starts_s(self) -> Mapping[int, float]:
        """The first start of each job that was interrupted, and possibly of others."""
        return self.starts_s.first if isinstance(self.starts_s, StartTimes) else {}

    @property
    def dropped(self) -> Mapping[int, str]:
        """The reason for each job that was rejected, or that was interrupted and not requeued."""
        return self.starts_s.dropped if isinstance(self.starts_s, StartTimes) else {}

    @property
    def idle_time(self) -> IdleTime:
        return self.starts_s.idle_time if isinstance(self.starts_s, StartTimes) else IdleTime()

    @property
    def preempted(self) -> Mapping[int, int]:
        """The number of preemptions of each job that was preempted."""
        return self.starts_s.preempted if isinstance(self.starts_s, StartTimes) else {}


def replay_jobs(
    workload: Workload,
    processors: int,
    policy: str = "easy",
    clairvoyant: bool = False,
    watch: Watch | None = None,
    planner: Planner | None = None,
) -> Schedule:
    """Replay a workload and return the resulting schedule.

    `watch(jobs submitted, virtual time)` is called periodically, and the replay stops if it returns False. Pass an
    unused `planner` to replace the policy. The schedule is then named after its class.

    Raises BadValue if the policy is unknown, if a job does not fit in the pool, or if the planner overbooks it.
    """
    if not isinstance(planner, JobResolver):  # A resolver rejects individual jobs instead.
        check_workload(workload, processors, policy)
    if planner is None:
        planner = agents_queue(workload, processors) if policy == AGENTS else PLANNERS[policy](processors)
    elif not isinstance(planner, JobResolver):
        if policy == AGENTS or type(planner) is not type(PLANNERS[policy](processors)):
            policy = type(planner).__name__
        planner = CheckedPlanner(planner, processors)
    starts_s, now_s, events, complete = play(workload, planner, clairvoyant, watch)
    if isinstance(planner, JobResolver):
        starts_s.dropped = planner.dropped
    if isinstance(planner, AgentsQueue):
        for job in (*planner.waiting_jobs(), *planner.dropped):  # Any earlier runs were interrupted.
            starts_s[job] = None
        starts_s.preempted = planner.preempted
        starts_s.lost_core_s = planner.lost_core_s
        if planner.sleeping is not None:
            starts_s.idle_time = planner.sleeping.idle_time
        policy = planner.name
    if isinstance(planner, OvercommittedQueue):
        starts_s.evicted = planner.evicted
        starts_s.slowed = planner.slowed
        starts_s.overruns = planner.overruns
    return Schedule(
        workload=workload,
        processors=processors,
        policy=policy,
        clairvoyant=clairvoyant,
        starts_s=starts_s,
        until_s=now_s,
        complete=complete,
        events=events,
    )


def agents_queue(workload: Workload, processors: int) -> AgentsQueue:
    """Create a planner that runs the agents' queue, with default settings, on a pool of processors."""
    return AgentsQueue([Host("n1", processors)], Rules(lambda job: Details(f"u{workload.users[job]}")), pool=True)


def check_workload(workload: Workload, processors: int, policy: str) -> None:
    """Raise BadValue if the policy is unknown or a job does not fit in the pool."""
    check_policy(policy)
    if workload.needs and not 1 <= min(workload.needs) <= max(workload.needs) <= processors:
        raise BadValue(
            "processors",
            processors,
            f"The largest job requests {max(workload.needs)}. Every job must request at least 1 processor and fit in "
            "the pool.",
        )


def check_policy(policy: str) -> None:
    """Raise BadValue if `policy` is not the name of a planner."""
    if policy not in (*PLANNERS, AGENTS):
        raise BadValue("policy", policy, f"Use one of {', '.join((*PLANNERS, AGENTS))}.")


@contextmanager
def rare_garbage_collection() -> Iterator[None]:
    """Collect garbage less often. A long history has millions of live objects, which each full collection visits."""
    thresholds = gc.get_threshold()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


@rare_garbage_collection()
def play(
    workload: Workload, planner: Planner, clairvoyant: bool, watch: Watch | None
) -> tuple[StartTimes, float, int, bool]:
    """Run the event loop, and return the starts, the final time, the number of events and whether it finished.

    It is a single function for speed, because it handles millions of events.
    """
    first_starts: dict[int, float] = {}
    starts = StartTimes([None] * len(workload), first_starts, on_nodes=isinstance(planner, JobResolver))
    submit_s = workload.submit_s
    run_s = workload.run_s
    needs = workload.needs
    estimate_s = run_s if clairvoyant else workload.estimate_s
    ends: list[tuple[float, int, int]] = []
    submitted = 0
    started_count = 0
    events = 0
    jobs = len(workload)
    next_submit_s = submit_s[0] if jobs else inf
    next_end_s = now_s = inf
    while True:
        if next_submit_s <= next_end_s and next_submit_s <= planner.wake_s:
            if next_submit_s == inf:
                return starts, (now_s if events else 0.0), events, True
            now_s = next_submit_s
            started = planner.submitted(now_s, submitted, needs[submitted], estimate_s[submitted])
            submitted += 1
            next_submit_s = submit_s[submitted] if submitted < jobs else inf
        elif next_end_s <= planner.wake_s:
            now_s, _, job = heappop(ends)
            started = planner.ended(now_s, job)
            next_end_s = ends[0][0] if ends else inf
        else:
            now_s = planner.wake_s
            started = planner.woken(now_s)
        if started:
            for job in started:
                earlier_s = starts[job]
                if earlier_s is not None:
                    first_starts.setdefault(job, earlier_s)
                starts[job] = now_s
                heappush(ends, (now_s + run_s[job], started_count, job))
                started_count += 1
            next_end_s = ends[0][0]
        events += 1
        if events % WATCH_EVERY_EVENTS == 0 and watch and requests_stop(watch(submitted, now_s)):
            return starts, now_s, events, False
