"""Compare the fast planners with naive reference implementations, and check the invariants of every schedule."""

import heapq
import random
from collections.abc import Callable
from math import inf
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sim.replay.backfill import PLANNERS, Easy, Fcfs, NeverFits, Planner


class Job(NamedTuple):
    submit: float
    run: float
    estimate: float
    need: int


def replay(jobs: list[Job], planner: Planner) -> list[float]:
    """Replay the jobs and return their start times.

    At equal times, submissions come before completions, and completions follow the order of their starts.
    """
    starts = [inf] * len(jobs)
    ends: list[tuple[float, int, int]] = []
    arrivals = sorted(range(len(jobs)), key=lambda index: jobs[index].submit)
    position = 0
    while position < len(jobs) or ends or planner.wake_s < inf:
        submit = jobs[arrivals[position]].submit if position < len(jobs) else inf
        end = ends[0][0] if ends else inf
        now = min(submit, end, planner.wake_s)
        if now == submit:
            index = arrivals[position]
            position += 1
            started = planner.submitted(now, index, jobs[index].need, jobs[index].estimate)
        elif now == end:
            started = planner.ended(now, heapq.heappop(ends)[2])
        else:
            started = planner.woken(now)
        for index in started:
            assert starts[index] == inf, "started twice"
            starts[index] = now
            heapq.heappush(ends, (now + jobs[index].run, len([start for start in starts if start < inf]), index))
    assert planner.waiting == 0
    return starts


class ReferencePlanner:
    """A literal implementation of the rules. Its only state is the pending and running jobs."""

    wake_s = inf

    def __init__(self, processors: int, order: Callable[[Job], float] | None) -> None:
        self.processors = processors
        self.order = order
        self.line: list[tuple[int, Job]] = []
        self.runs: dict[int, tuple[int, float]] = {}

    @property
    def waiting(self) -> int:
        return len(self.line)

    def submitted(self, now: float, job: int, need: int, estimate: float) -> list[int]:
        self.line.append((job, Job(now, 0, estimate, need)))
        return self.schedule(now)

    def ended(self, now: float, job: int) -> list[int]:
        del self.runs[job]
        return self.schedule(now)

    def withdrawn(self, now: float, job: int) -> list[int]:
        self.line = [entry for entry in self.line if entry[0] != job]
        return self.schedule(now)

    def woken(self, now: float) -> list[int]:
        raise AssertionError("never asked for")

    def free_at(self, time_s: float) -> int:
        return self.processors - sum(need for need, end in self.runs.values() if end > time_s)

    def schedule(self, now: float) -> list[int]:
        before = set(self.runs)
        while self.line and self.line[0][1].need <= self.free_at(now):
            self.start(now, self.line[0])
        if self.line and self.order is not None:
            self.backfill(now, self.order)
        return [job for job in self.runs if job not in before]

    def backfill(self, now: float, order: Callable[[Job], float]) -> None:
        head = self.line[0][1]
        times = sorted({end for _, end in self.runs.values() if end > now})
        shadow = next(time_s for time_s in times if self.free_at(time_s) >= head.need)
        extra = self.free_at(shadow) - head.need
        for entry in sorted(self.line[1:], key=lambda entry: order(entry[1])):
            job = entry[1]
            if job.need > self.free_at(now):
                continue
            if now + job.estimate <= shadow:
                self.start(now, entry)
            elif job.need <= extra:
                extra -= job.need
                self.start(now, entry)

    def start(self, now: float, entry: tuple[int, Job]) -> None:
        self.line.remove(entry)
        self.runs[entry[0]] = (entry[1].need, now + entry[1].estimate)


class ReferenceConservative:
    """Naive conservative backfilling, which finds the earliest gap by trying the end time of every reservation."""

    def __init__(self, processors: int) -> None:
        self.processors = processors
        self.line: list[int] = []
        self.booked: dict[int, tuple[float, float, int]] = {}

    @property
    def waiting(self) -> int:
        return len(self.line)

    @property
    def wake_s(self) -> float:
        return min((self.booked[job][0] for job in self.line), default=inf)

    def gap(self, now: float, need: int, estimate: float) -> float:
        times = sorted({now} | {end for _, end, _ in self.booked.values() if end > now})
        return next(start for start in times if self.holds(start, start + estimate, need))

    def holds(self, start: float, end: float, need: int) -> bool:
        points = {start} | {booked_start for booked_start, _, _ in self.booked.values() if start < booked_start < end}
        return all(
            sum(n for s, e, n in self.booked.values() if s <= point < e) + need <= self.processors for point in points
        )

    def submitted(self, now: float, job: int, need: int, estimate: float) -> list[int]:
        start = self.gap(now, need, estimate)
        self.booked[job] = (start, start + estimate, need)
        self.line.append(job)
        return self.woken(now)

    def ended(self, now: float, job: int) -> list[int]:
        started = self.woken(now)
        del self.booked[job]
        for waiting_job in self.line:
            start, end, need = self.booked.pop(waiting_job)
            new = self.gap(now, need, end - start)
            self.booked[waiting_job] = (new, new + (end - start), need)
        return started + self.woken(now)

    def withdrawn(self, now: float, job: int) -> list[int]:
        started = self.woken(now)
        self.line.remove(job)
        return started + self.ended(now, job)

    def woken(self, now: float) -> list[int]:
        started = sorted((self.booked[job][0], job) for job in self.line if self.booked[job][0] <= now)
        self.line = [job for job in self.line if self.booked[job][0] > now]
        return [job for _, job in started]


REFERENCE_PLANNERS: dict[str, Callable[[int], Planner]] = {
    "fcfs": lambda processors: ReferencePlanner(processors, None),
    "easy": lambda processors: ReferencePlanner(processors, lambda job: 0),
    "sjbf": lambda processors: ReferencePlanner(processors, lambda job: job.estimate),
    "conservative": ReferenceConservative,
}


@st.composite
def workloads(draw: st.DrawFn) -> list[Job]:
    """Generate jobs with few distinct times and sizes, so that ties, exact fits and simultaneous completions are
    common.
    """
    rows = draw(
        st.lists(
            st.tuples(st.integers(0, 4), st.integers(1, 12), st.integers(0, 12), st.integers(1, 8)),
            min_size=1,
            max_size=40,
        )
    )
    jobs = []
    now = 0
    for gap, run, slack, need in rows:
        now += gap
        jobs.append(Job(now, run, run + slack, need))
    return jobs


@pytest.mark.parametrize("policy", REFERENCE_PLANNERS)
@settings(max_examples=80, deadline=None)
@given(jobs=workloads(), clairvoyant=st.booleans())
def test_fast_planner_matches_reference_start_times(policy: str, jobs: list[Job], clairvoyant: bool) -> None:
    if clairvoyant:
        jobs = [job._replace(estimate=job.run) for job in jobs]
    assert replay(jobs, PLANNERS[policy](8)) == replay(jobs, REFERENCE_PLANNERS[policy](8))


@pytest.mark.parametrize("policy", REFERENCE_PLANNERS)
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.slow
def test_fast_planner_matches_reference_on_long_queues(policy: str, seed: int) -> None:
    rng = random.Random(seed)
    now = 0.0
    jobs = []
    for _ in range(140):
        now += rng.choice((0, 0, 1, 2.5))
        run = rng.choice((1, 3, 10.25, 40, 100))
        jobs.append(Job(now, run, run * rng.choice((1, 1, 2, 5)), rng.choice((1, 1, 2, 8, 30, 64))))
    assert replay(jobs, PLANNERS[policy](64)) == replay(jobs, REFERENCE_PLANNERS[policy](64)), f"seed {seed}"


@pytest.mark.parametrize("policy", PLANNERS)
@given(jobs=workloads())
def test_every_job_runs_once_within_pool_capacity(policy: str, jobs: list[Job]) -> None:
    starts = replay(jobs, PLANNERS[policy](8))
    assert all(start >= job.submit for start, job in zip(starts, jobs, strict=True))
    for time_s in starts:
        held = sum(job.need for start, job in zip(starts, jobs, strict=True) if start <= time_s < start + job.run)
        assert held <= 8


@given(jobs=workloads())
def test_fcfs_starts_jobs_in_arrival_order(jobs: list[Job]) -> None:
    starts = replay(jobs, Fcfs(8))
    assert starts == sorted(starts)


@given(jobs=workloads(), order=st.sampled_from([False, True]))
def test_with_exact_estimates_head_job_starts_by_first_shadow_time(jobs: list[Job], order: bool) -> None:
    planner = Easy(8, shortest_first=order)
    reserved_starts: dict[int, float] = {}

    class Watched:
        wake_s = inf
        waiting = property(lambda self: planner.waiting)

        def __getattr__(self, name: str) -> Callable[..., object]:
            def call(now: float, *rest: int) -> object:
                started = getattr(planner, name)(now, *rest)
                reserved = planner.reservation()
                if reserved is not None:
                    reserved_starts.setdefault(reserved.job, reserved.start_s)
                return started

            return call

    exact = [job._replace(estimate=job.run) for job in jobs]
    starts = replay(exact, Watched())  # type: ignore[arg-type]
    assert all(starts[job] <= by for job, by in reserved_starts.items())


@given(jobs=workloads())
def test_conservative_job_starts_by_its_first_reservation(jobs: list[Job]) -> None:
    planner = PLANNERS["conservative"](8)
    reserved_starts: dict[int, float] = {}
    submitted = planner.submitted

    def watched(now_s: float, job: int, need: int, estimate_s: float) -> object:
        started = submitted(now_s, job, need, estimate_s)
        reserved_starts.update((reserved_job, by) for reserved_job, by in planner.reservations() if reserved_job == job)  # type: ignore[attr-defined]
        return started

    planner.submitted = watched  # type: ignore[method-assign,assignment]
    starts = replay(jobs, planner)
    assert all(starts[job] <= by for job, by in reserved_starts.items())


@pytest.mark.parametrize("policy", PLANNERS)
@settings(max_examples=40, deadline=None)
@given(seed=st.integers(0, 1 << 30))
def test_withdrawing_pending_jobs_matches_reference(policy: str, seed: int) -> None:
    rng = random.Random(seed)
    fast = PLANNERS[policy](8)
    plain = REFERENCE_PLANNERS[policy](8)
    now = 0.0
    waits = set()
    runs = {}
    for job in range(60):
        now += rng.randrange(3)
        while plain.wake_s <= now:
            due = plain.wake_s
            results = [sorted(planner.woken(due)) for planner in (fast, plain)]
            assert results[0] == results[1], f"seed {seed}"
            waits -= set(results[0])
            runs.update(dict.fromkeys(results[0], due))
        action = rng.random()
        if action < 0.5 or not (waits or runs):
            need = rng.randrange(1, 9)
            estimate = rng.randrange(1, 20)
            waits.add(job)
            results = [list(planner.submitted(now, job, need, estimate)) for planner in (fast, plain)]
        elif action < 0.65 and waits:
            gone = rng.choice(sorted(waits))
            waits.discard(gone)
            results = [list(planner.withdrawn(now, gone)) for planner in (fast, plain)]
        elif runs:
            gone = rng.choice(sorted(runs))
            del runs[gone]
            results = [list(planner.ended(now, gone)) for planner in (fast, plain)]
        else:
            continue
        assert sorted(results[0]) == sorted(results[1]), f"seed {seed}"
        for started in results[0]:
            waits.discard(started)
            runs[started] = now


@pytest.mark.parametrize("policy", PLANNERS)
@pytest.mark.parametrize("need", [0, 9, -1])
def test_job_that_never_fits_is_refused_and_changes_nothing(policy: str, need: int) -> None:
    planner = PLANNERS[policy](8)
    with pytest.raises(NeverFits, match=f"processors: {need} is not valid. Use a value from 1 to 8"):
        planner.submitted(0, 1, need, 10)
    assert planner.waiting == 0
    assert list(planner.submitted(0, 1, 8, 10)) == [1]


def test_simultaneous_releases_count_together_for_shadow_time() -> None:
    planner = Easy(4)
    for job in range(4):
        planner.submitted(0, job, 1, 10)
    planner.submitted(0, 4, 3, 5)
    assert planner.reservation() == (4, 10, 1)
