"""Prepare the jobs that all replays of a forecast share, and select those that fit within its cost."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from scheduler.model.gpus import without_internal
from scheduler.model.job import JobKind, JobSpec, OnLost
from scheduler.model.resources import NOTHING, WHOLE_NODE, Resources
from scheduler.model.spec.placement import Placement
from scheduler.model.spec.queueing import After, Dependency
from scheduler.model.start_forecast import ActiveJob, ClusterState, CurrentRun
from scheduler.placement.affinity import tags
from sim.planning.starts.live_queue import LiveQueue
from sim.replay.job_resolver import ResolvedJob

JOBS_PER_PARTITION = 500
"""A replay continues until this many queued jobs of each partition have started, and as many blocked ones."""
LATER_SHAPES_MAX = 500
"""The number of further job shapes that compete with those jobs. All users get an equal part of it."""
QUEUED_TASKS = 1_500
WINDOW_MAX = 8
_decode_spec = msgspec.msgpack.Decoder(JobSpec).decode


@dataclass(eq=False, slots=True)
class Shape:
    """The properties that a user's similar jobs share. Such jobs start in the order of their submission."""

    options: list[ResolvedJob]
    """The job in each of its partitions."""
    not_before_s: float
    fits_any_node: bool

    @property
    def spec(self) -> JobSpec:
        return self.options[0].spec


class Running(NamedTuple):
    """A running task or gang. The time limit in `job` is its remaining time."""

    run: CurrentRun
    job: ResolvedJob
    tags: tuple[str, ...]


@dataclass(eq=False, slots=True)
class PlannedJob:
    """An unfinished job and its part in the replays."""

    active: ActiveJob
    shape: Shape
    not_before_s: float
    previous: Dependency | None = None
    """For a singleton, the dependency on the previous job with its name."""
    running: list[Running] = field(default_factory=list)
    pool: str = ""
    """The name of a group of partitions that share nodes or dependencies."""
    is_target: bool = False
    """Whether the job is among the first of its partition, so that a replay continues until it starts."""
    is_replayed: bool = False

    @property
    def partition(self) -> str:
        return self.shape.spec.queueing.partition


class Backlog:
    """The unfinished jobs of a cluster by ID, oldest first."""

    def __init__(self, state: ClusterState, active: Sequence[ActiveJob]) -> None:
        self.state = state
        self._queue = LiveQueue(state)
        self.config = self._queue.config
        self._shapes: dict[tuple[str, bytes], Shape] = {}
        if state.lacks_homes:
            active = [*active, *_unlisted_load(state, active)]
        oldest_first = sorted(active, key=lambda job: (-job.waited_s, job.id))
        self.jobs = {job.id: self._plan(job) for job in oldest_first}
        self.has_exclusive_jobs = any(shape.spec.queueing.exclusive for shape in self._shapes.values())
        self._add_running()
        self._link_singletons()
        self._assign_pools()
        self._select()
        shapes = {job.shape for job in self.jobs.values() if job.is_replayed}
        self.window = max(1, min(WINDOW_MAX, QUEUED_TASKS // max(1, len(shapes))))
        """The number of each shape's waiting tasks that are in a replay's queue at a time."""

    def _plan(self, job: ActiveJob) -> PlannedJob:
        shape = self._shapes.get((job.owner, job.shape))
        if shape is None:
            spec = _decode_spec(job.shape)
            policy = self._queue.policy
            specs = spec, *policy.in_other_partitions(job.owner, spec).values()
            options = [self._queue.describe(job.owner, option) for option in specs]
            shape = self._shapes[job.owner, job.shape] = Shape(
                options=options,
                not_before_s=max((until_s for _, until_s in policy.pending_reasons(spec, 0.0)), default=0.0),
                fits_any_node=any(map(self._queue.fits_any_node, options)),
            )
        return PlannedJob(job, shape, max(shape.not_before_s, job.begin_unix_s - self.state.unix_s))

    def _add_running(self) -> None:
        has_affinity = any(shape.spec.placement != Placement() for shape in self._shapes.values())
        for job in self.jobs.values():
            for run in job.active.runs:
                specs = (option.spec for option in job.shape.options)
                spec = next((spec for spec in specs if spec.queueing.partition == run.partition), job.shape.spec)
                left_s = max(1.0, (run.limit_s or self.config.estimate_s) - run.elapsed_s)
                spec = replace(spec, name=job.active.name, time_limit_s=left_s)
                run_tags = tags(job.active.id, spec) if has_affinity else ()
                job.running.append(Running(run, self._queue.describe(job.active.owner, spec), run_tags))

    def _link_singletons(self) -> None:
        latest: dict[tuple[str, str], int] = {}
        for job_id, job in self.jobs.items():
            key = job.active.owner, job.active.name
            if job.shape.spec.queueing.singleton and key in latest and not job.running:
                job.previous = Dependency(After.ANY, latest[key])
            latest[key] = job_id

    def _assign_pools(self) -> None:
        """Group the partitions, so that a long queue in one group cannot use up the steps of another."""
        specs = {job.spec.queueing.partition: job.spec for shape in self._shapes.values() for job in shape.options}
        nodes = {name: self._queue.partition_nodes(spec) for name, spec in specs.items()}
        waiting = [job for job in self.jobs.values() if job.active.waiting]
        queued = {job.partition for job in waiting}
        links = {(name, other) for name in queued for other in queued if nodes[name] & nodes[other]}
        for job in waiting:
            links.update((job.partition, option.spec.queueing.partition) for option in job.shape.options[1:])
            links.update((job.partition, other.partition) for other in self._prerequisites(job))
        pools = {name: name for name in nodes}
        for first, second in sorted(links):
            pools |= {name: pools[first] for name, pool in pools.items() if pool == pools[second]}
        for job in self.jobs.values():
            job.pool = pools[job.partition]

    def _prerequisites(self, job: PlannedJob) -> Iterator[PlannedJob]:
        for dependency in (*job.active.after, job.previous):
            if dependency is not None and dependency.job in self.jobs:
                yield self.jobs[dependency.job]

    def _select(self) -> None:
        waiting = [job for job in self.jobs.values() if job.active.waiting and job.shape.fits_any_node]
        waiting.sort(key=lambda job: self._queue.rank_of(job.active.id, job.shape.options[0], -job.active.waited_s))
        owners = {job.active.owner for job in waiting}
        targets: Counter[tuple[str, bool]] = Counter()
        later_shapes: Counter[str] = Counter()
        shapes: set[Shape] = set()
        for job in waiting:
            active = job.active
            is_blocked = bool(active.after or job.previous or active.is_over_quota or job.not_before_s)
            if targets[job.partition, is_blocked] < JOBS_PER_PARTITION and job.not_before_s < inf:
                targets[job.partition, is_blocked] += 1
                job.is_target = True
                shapes.add(job.shape)
            elif job.shape not in shapes and later_shapes[active.owner] * len(owners) < LATER_SHAPES_MAX:
                later_shapes[active.owner] += 1
                shapes.add(job.shape)
            job.is_replayed = job.shape in shapes


def _unlisted_load(state: ClusterState, jobs: Sequence[ActiveJob]) -> Iterator[ActiveJob]:
    """Yield a job for the tasks of unreachable homes on each node. Its limit is the node's last expected release."""
    listed: dict[str, Resources] = {}
    for job in jobs:
        for run in job.runs:
            listed |= {node: listed.get(node, NOTHING) + amount for node, amount in run.amounts.items()}
    for number, report in enumerate(state.reports, 1):
        known = listed.get(report.node, NOTHING)
        rest = report.committed - known
        if rest.cpu_milli <= 0 or known.get(WHOLE_NODE):
            continue
        extra = tuple((name, count) for name, count in without_internal(rest).extra if count > 0 and name != WHOLE_NODE)
        amount = Resources(rest.cpu_milli, max(0, rest.memory_bytes), extra)
        limit_s = max(1.0, (report.ends[-1].at_ms - report.clock_ms) / 1000) if report.ends else None
        kind = JobKind.BATCH if report.ends else JobKind.SERVICE
        spec = JobSpec(name="", argv=(), request=amount, kind=kind, time_limit_s=limit_s, on_lost=OnLost.FAIL)
        run = CurrentRun({report.node: amount}, elapsed_s=0.0, limit_s=limit_s)
        yield ActiveJob(id=-number, owner="", name="", shape=msgspec.msgpack.encode(spec), waited_s=0.0, runs=(run,))
