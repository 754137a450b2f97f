"""Describe the past, running and planned tasks of each node as a bounded number of bars on a time axis."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from math import inf
from typing import Literal

import msgspec
from msgspec.structs import replace

from scheduler.components import Components
from scheduler.home.jobs import Job
from scheduler.model.allocated import grant_on
from scheduler.model.job import Constraint
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId, Result
from scheduler.placement.fit import first_unmet

BARS_MAX = 6_000
LANE_BARS_MAX = 400
LANES_MAX = 250
RECORDS_MAX = 50_000
"""The number of task records that one agent reads to find finished attempts."""
BATCH_RECORDS = 500
COLUMNS = 256
"""The finest time resolution. A job's tasks that start and end in the same columns always share a bar."""

BarState = Literal["succeeded", "failed", "stopped", "running", "planned"]
Estimator = Callable[[AllocationId], Result | None]
"""Returns the period of an attempt that has no result, for example because its host has failed."""


class Bar(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One attempt on a node, or several that ran at about the same time.

    - `job`, `name`, `owner`: 0 or empty if they differ between the bar's tasks.
    - `end_unix_s`: for a running or planned task, the end of its time limit, or null if it has none.
    - `share`: the largest fraction of any of the node's allocatable resources that the tasks request.
    - `is_lost`: whether the attempts ended with the failure of their host.
    """

    node: str
    job: int
    name: str
    owner: str
    state: BarState
    tasks: int = 1
    start_unix_s: float
    end_unix_s: float | None
    share: float
    is_lost: bool = False


class LaneQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The period, nodes and jobs of a timeline. `nodes` has the allocatable resources of each node."""

    from_unix_s: float
    now_unix_s: float
    to_unix_s: float
    nodes: Mapping[str, Resources]
    owner: str = ""
    text: str = ""

    def matches(self, job_id: int, name: str, owner: str) -> bool:
        return self.owner in ("", owner) and self.text.lower() in f"{job_id} {name} {owner}".lower()

    def share(self, node: str, amount: Resources) -> float:
        return max((amount.get(name) / total for name, total in self.nodes[node].items() if total), default=0.0)

    def visible_span(self, bar: Bar) -> tuple[float, float]:
        """Return the part of a bar that is inside the period, in seconds since the period's start."""
        start_unix_s = max(bar.start_unix_s, self.from_unix_s)
        end_unix_s = min(bar.end_unix_s or inf, self.to_unix_s)
        return start_unix_s - self.from_unix_s, max(start_unix_s, end_unix_s) - self.from_unix_s

    def area(self, bar: Bar) -> float:
        start_s, end_s = self.visible_span(bar)
        return bar.share * (end_s - start_s)


class Lanes:
    """Collects the bars of one timeline. `is_complete` is false if finished attempts were omitted."""

    def __init__(self, query: LaneQuery) -> None:
        self.query = query
        self.is_complete = True
        self._bars: dict[str, list[Bar]] = {node: [] for node in query.nodes}
        self._records = 0

    def add(self, bars: Iterable[Bar]) -> None:
        for bar in bars:
            if bar.node in self._bars:
                self._bars[bar.node].append(bar)

    def read(self, jobs: Iterable[Job], estimate: Estimator) -> Iterator[None]:
        """Add the attempts of some jobs. The scheduler may handle events whenever this generator yields."""
        query = self.query
        for number, job in enumerate(jobs, start=1):
            if number % BATCH_RECORDS == 0:
                yield
            if job.last_active_unix_s < query.from_unix_s and job.finished:
                continue
            if not query.matches(job.id, job.spec.name, job.record.owner):
                continue
            self.add(self._running(job))
            for index in reversed(list(job.tasks)):
                if self._records >= RECORDS_MAX:
                    self.is_complete = False
                    break
                self._records += 1
                self.add(self._finished(job, index, estimate))
                if self._records % BATCH_RECORDS == 0:
                    yield

    def _running(self, job: Job) -> Iterator[Bar]:
        now_unix_s = self.query.now_unix_s
        for index in job.live:
            task = job.task(index)
            if task.admitted and task.node in self._bars:
                start_unix_s = job.started_unix_s.get(index) or now_unix_s
                limit_s = job.time_limit_of(index, task.attempt)
                end_unix_s = max(now_unix_s, start_unix_s + limit_s) if limit_s else None
                yield self._bar(
                    job,
                    task.node,
                    task.grant or self._inferred(job, task.node, index, 0),
                    "running",
                    (start_unix_s, end_unix_s),
                )
        # A node reports the short tasks of a range only after they have finished.
        for bound in job.ranges.values():
            if bound.slots and bound.node in self._bars:
                bar = self._bar(
                    job, bound.node, job.range_spec(bound).request * bound.slots, "running", (now_unix_s, now_unix_s)
                )
                yield replace(bar, tasks=bound.slots)

    def _finished(self, job: Job, index: int, estimate: Estimator) -> Iterator[Bar]:
        task = job.task(index)
        attempts = {previous.attempt: (previous.node, previous.result) for previous in task.previous}
        if index not in job.live:
            attempts.setdefault(task.attempt, (task.node, task.result))
        for attempt, (node, reported) in attempts.items():
            result = reported or estimate(AllocationId(job.id, index, attempt))
            if result is None or node not in self._bars:
                continue
            if result.started_unix_s and result.ended_unix_s >= self.query.from_unix_s:
                span = (result.started_unix_s, result.ended_unix_s)
                request = task.grant_of(attempt) or self._inferred(job, node, index, attempt)
                bar = self._bar(job, node, request, _outcome(result), span)
                yield replace(bar, is_lost=True) if result.lost else bar

    def _inferred(self, job: Job, node: str, index: int, attempt: int) -> Resources:
        return grant_on(job.spec, job.request_of(index, attempt), self.query.nodes[node])

    def _bar(self, job: Job, node: str, request: Resources, state: BarState, span: tuple[float, float | None]) -> Bar:
        start_unix_s, end_unix_s = span
        return Bar(
            node=node,
            job=job.id,
            name=job.spec.name,
            owner=job.record.owner,
            state=state,
            start_unix_s=start_unix_s,
            end_unix_s=end_unix_s,
            share=self.query.share(node, request),
        )

    def bars(self) -> list[Bar]:
        """Return the bars of all nodes. This reads no scheduler state, so it can run in another thread."""
        return [bar for node in self._bars for bar in self._bars_of(node)]

    def _bars_of(self, node: str) -> list[Bar]:
        """Return a node's bars by start time. If there are too many, the smallest are merged, and none is dropped."""
        query = self.query
        count_max = min(LANE_BARS_MAX, BARS_MAX // len(query.nodes))
        period_s = query.to_unix_s - query.from_unix_s
        column_s = period_s / COLUMNS
        bars = _merge(query, self._bars[node], column_s, by_job=True)
        bars.sort(key=query.area, reverse=True)
        largest = bars[: count_max // 3]
        others = bars[count_max // 3 :]
        while len(largest) + len(others) > count_max and column_s <= period_s:
            column_s = max(2 * column_s, period_s / count_max)
            others = _merge(query, others, column_s, by_job=False)
        return sorted([*largest, *others], key=lambda bar: bar.start_unix_s)


def _outcome(result: Result) -> BarState:
    if result.success:
        return "succeeded"
    return "failed" if result.failed else "stopped"


def _merge(query: LaneQuery, bars: Iterable[Bar], column_s: float, *, by_job: bool) -> list[Bar]:
    """Merge the bars that have the same state and occupy the same columns."""
    parallel: defaultdict[object, list[Bar]] = defaultdict(list)
    short: defaultdict[tuple[float, object], list[Bar]] = defaultdict(list)
    for bar in bars:
        start_s, end_s = query.visible_span(bar)
        kind = (bar.state, bar.is_lost, by_job and bar.job, bar.end_unix_s is None)
        if end_s - start_s < column_s and bar.state not in ("running", "planned"):
            middle_s = (start_s + end_s) / 2
            short[middle_s // column_s, kind].append(bar)
        else:
            parallel[start_s // column_s, end_s // column_s, kind].append(bar)
    merged = [_stacked(group) for group in parallel.values()]
    for (column, _), group in short.items():
        merged.append(_averaged(query, group, query.from_unix_s + column * column_s, column_s))
    return merged


def _stacked(bars: Sequence[Bar]) -> Bar:
    """Return one bar for simultaneous tasks, with their total share and their mean times."""
    first = bars[0]
    if len(bars) == 1:
        return first
    tasks = sum(bar.tasks for bar in bars)
    return replace(
        first,
        job=first.job if all(bar.job == first.job for bar in bars) else 0,
        name=first.name if all(bar.name == first.name for bar in bars) else "",
        owner=first.owner if all(bar.owner == first.owner for bar in bars) else "",
        tasks=tasks,
        start_unix_s=sum(bar.start_unix_s * bar.tasks for bar in bars) / tasks,
        end_unix_s=sum((bar.end_unix_s or 0) * bar.tasks for bar in bars) / tasks or None,
        share=sum(bar.share for bar in bars),
    )


def _averaged(query: LaneQuery, bars: Sequence[Bar], column_unix_s: float, column_s: float) -> Bar:
    """Return one bar for the short tasks of a column, with their mean load."""
    if len(bars) == 1:
        return bars[0]
    start_unix_s = max(column_unix_s, min(bar.start_unix_s for bar in bars))
    end_unix_s = min(column_unix_s + column_s, max(bar.end_unix_s or 0 for bar in bars))
    stacked = _stacked(bars)
    if end_unix_s <= start_unix_s:
        return stacked
    share = sum(map(query.area, bars)) / (end_unix_s - start_unix_s)
    return replace(stacked, start_unix_s=start_unix_s, end_unix_s=end_unix_s, share=share)


def allocatable_where(parts: Components, constraints: tuple[Constraint, ...]) -> dict[str, Resources]:
    """Return the allocatable resources of each node that satisfies the constraints, even if it is unreachable."""
    nodes = (node for node in parts.view.nodes() if first_unmet(constraints, node.labels) is None)
    return {node.name: node.report.allocatable for node in nodes if node.report is not None}


def attempted_jobs(parts: Components) -> list[Job]:
    """Return this home's jobs that have placed a task, newest first."""
    return [job for job in reversed(parts.home.jobs.values()) if job.tasks or job.ranges]


def planned_bars(parts: Components, query: LaneQuery, now: float) -> Iterator[Bar]:
    """Yield the queue leader's reservations for waiting jobs. The leader does not have the jobs' names."""
    for node in query.nodes:
        for hold in parts.leader.holds_on(node):
            entry = next(iter(parts.leader.waitlist.entries_of(hold.job)), None)
            start_unix_s = query.now_unix_s + max(0.0, hold.shadow_s - now)
            if entry is None or query.owner not in ("", entry.pending.owner) or start_unix_s >= query.to_unix_s:
                continue
            run_s = entry.pending.estimate_s
            yield Bar(
                node=node,
                job=hold.job,
                name="",
                owner=entry.pending.owner,
                state="planned",
                start_unix_s=start_unix_s,
                end_unix_s=start_unix_s + run_s if run_s < inf else None,
                share=query.share(node, hold.amount),
            )
