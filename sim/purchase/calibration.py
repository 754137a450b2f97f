"""Fit a replay to the waits that a trace records.

Real clusters have rules, holds and downtime that a trace lacks, so a plain replay usually underestimates waits. Two
corrections are fitted on the first half of a trace, and judged on the second half:

- A *delay* is the time for which a job could have started, judging by the idle resources, just before it did start.
  Each replayed job is delayed by a random draw from its user's delays. A job's own start time is never copied.
- The *capacity factor* is the share of the cluster that is effectively usable. The replay multiplies the arrival times
  by this factor and divides the waits by it. This equals longer run times, but no job exceeds a time limit.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf, sqrt
from random import Random
from typing import NamedTuple

from sim.planning.loads import independent_groups
from sim.planning.scenario import Scenario
from sim.planning.sweep import parallel_map
from sim.replay.workload import Workload
from sim.results.validation import NEGLIGIBLE_S, Validation, compare_waits

PLAIN = "plain"
CAPACITY = "capacity"
CALIBRATED = "calibrated"
DELAY_MIN_S = 300.0
"""Shorter delays are the normal latency of a scheduler."""
USER_JOBS_MIN = 30
"""A user with fewer jobs in the first half draws from the delays of all users."""
JOBS_MIN = 200
FACTOR_MIN = 0.4
FACTOR_MAX = 1.6
FACTOR_STEP = 1.12
BISECTIONS = 4
CLOSE_ENOUGH = 1.1
MOSTLY = 0.5


class WaitModel(NamedTuple):
    """Corrections to a replay. The default corrects nothing."""

    name: str = PLAIN
    capacity: float = 1.0
    delays_by_user: Mapping[int, Sequence[float]] = {}
    delays_s: Sequence[float] = ()
    """The delays of all users."""

    def starts(self, scenario: Scenario) -> list[float | None]:
        """Replay a scenario with the corrections, and return the start time of each job."""
        if self.capacity == 1 and not self.delays_s:
            return _starts(scenario)
        work = scenario.source.workload
        rng = Random("delays")
        factor = self.capacity
        ready_s = work.submit_s
        if self.delays_s:
            pools = (self.delays_by_user.get(user, self.delays_s) for user in work.users)
            ready_s = [at_s + rng.choice(pool) for at_s, pool in zip(ready_s, pools, strict=True)]
        order = sorted(range(len(work)), key=ready_s.__getitem__)
        adjusted = work.select(order)
        adjusted.submit_s = [ready_s[job] * factor for job in order]
        outages = [
            outage._replace(down_s=outage.down_s * factor, up_s=outage.up_s * factor) for outage in scenario.outages
        ]
        replayed = _starts(scenario.with_workload(adjusted)._replace(outages=outages))
        starts: list[float | None] = [None] * len(work)
        for job, start_s in zip(order, replayed, strict=True):
            starts[job] = None if start_s is None else max(ready_s[job], start_s / factor)
        return starts


def _starts(scenario: Scenario) -> list[float | None]:
    """Return the start times. The run time that a failure wastes is no wait, because no purchase could shorten it."""
    schedule = scenario.replay()
    if not scenario.outages:
        return schedule.starts_s
    first = schedule.first_starts_s
    return [None if at_s is None else first.get(job, at_s) for job, at_s in enumerate(schedule.starts_s)]


class Calibration(NamedTuple):
    """The fitted models, and how well each of them predicts the second half of the trace."""

    models: list[WaitModel]
    held_out: dict[str, Validation]
    delay_share: float
    """The share of the recorded waiting during which the job's resources were idle."""
    starts_s: Mapping[str, Sequence[float | None]]
    """Each model's start times for the whole trace."""

    def warnings(self) -> list[str]:
        """Return a warning if most of the recorded waiting was not caused by a lack of capacity."""
        if self.delay_share <= MOSTLY:
            return []
        return [
            f"During {self.delay_share:.0%} of the recorded waiting time, enough resources were idle. That waiting may "
            "come from limits, holds, downtime or free resources that were scattered over nodes. New nodes may not "
            "reduce it."
        ]


def calibrate(
    scenario: Scenario, plain_starts: Sequence[float | None], progress: Callable[[str], None] = lambda _text: None
) -> Calibration | None:
    """Fit the corrections, given the starts of a plain replay. Return None if too few waits are recorded."""
    work = scenario.source.workload
    half = first_half_of(work)
    recorded_jobs = [job for job, wait_s in enumerate(work.recorded_waits_s[:half]) if wait_s is not None]
    total_s = sum(filter(None, work.recorded_waits_s))
    if min(len(recorded_jobs), len(work) - half) < JOBS_MIN // 2 or total_s < NEGLIGIBLE_S * len(work):
        return None
    delays_s = recorded_delays(scenario)
    by_user: dict[int, list[float]] = {}
    for job in recorded_jobs:
        by_user.setdefault(work.users[job], []).append(delays_s[job])
    frequent = {user: delays for user, delays in by_user.items() if len(delays) >= USER_JOBS_MIN}
    first_half = scenario.with_workload(work.select(range(half)))
    second_half = work.select(range(half, len(work)))

    def fit_and_replay(model: WaitModel) -> tuple[float, list[float | None]]:
        capacity = _fit_capacity(model, first_half)
        return capacity, model._replace(capacity=capacity).starts(scenario)

    progress("calibrating on the first half of the trace")
    unfitted = [WaitModel(CAPACITY), WaitModel(CALIBRATED, 1.0, frequent, [delays_s[job] for job in recorded_jobs])]
    models = [WaitModel()]
    starts_s = {PLAIN: plain_starts}
    for model, (capacity, starts) in zip(unfitted, parallel_map(fit_and_replay, unfitted), strict=True):
        models.append(model._replace(capacity=capacity))
        starts_s[model.name] = starts
    held_out = {name: compare_waits(second_half, starts[half:]) for name, starts in starts_s.items()}
    return Calibration(models, held_out, sum(delays_s) / total_s, starts_s)


def first_half_of(work: Workload) -> int:
    """Return the number of jobs to which models may be fitted."""
    return bisect_left(work.submit_s, (work.submit_s[0] + work.submit_s[-1]) / 2)


def _fit_capacity(model: WaitModel, scenario: Scenario) -> float:
    """Return the factor that best reproduces the mean wait.

    The search steps outward from 1 before it bisects, because replays of a heavily overloaded cluster are slow.
    """
    errors: dict[float, float] = {}
    low = 0.0
    high = inf
    factor = 1.0
    bisections = 0
    while FACTOR_MIN <= factor <= FACTOR_MAX and bisections <= BISECTIONS:
        result = compare_waits(scenario.source.workload, model._replace(capacity=factor).starts(scenario))
        errors[factor] = result.error
        if result.error <= CLOSE_ENOUGH:
            break
        if result.ratio > 1:
            low = factor
        else:
            high = factor
        if 0 < low < high < inf:
            bisections += 1
        if bisections:
            factor = sqrt(low * high)
        else:
            factor = low * FACTOR_STEP if low else high / FACTOR_STEP
    return min(errors, key=errors.__getitem__)


def recorded_delays(scenario: Scenario) -> list[float]:
    """Return, for each job, how long its partition had enough idle resources just before its recorded start."""
    work = scenario.source.workload
    delays_s = [0.0] * len(work)
    for jobs, hosts in independent_groups(scenario):
        starts = {}
        for job in jobs:
            wait_s = work.recorded_waits_s[job]
            if wait_s is not None:
                starts[job] = work.submit_s[job] + wait_s
        free_since = {job: work.submit_s[job] for job in starts}
        resources: list[tuple[Sequence[float], int]] = [(work.needs, sum(host.processors for host in hosts))]
        if work.details:
            resources.append(([details.memory_mib for details in work.details], sum(host.memory_mib for host in hosts)))
            resources.append(([details.gpu_amount for details in work.details], sum(host.gpus for host in hosts)))
        for amounts, capacity in resources:
            if capacity:
                for job, full_s in _last_shortages(work, starts, amounts, capacity):
                    free_since[job] = max(free_since[job], full_s)
        for job, start_s in starts.items():
            delays_s[job] = start_s - free_since[job] if start_s - free_since[job] > DELAY_MIN_S else 0.0
    return delays_s


def _last_shortages(
    work: Workload, starts: Mapping[int, float], amounts: Sequence[float], capacity: int
) -> Iterable[tuple[int, float]]:
    """Yield each job with the last time, up to its start, at which too little of a resource was idle."""
    changes: dict[float, float] = {}
    starting: dict[float, list[int]] = {}
    for job, start_s in starts.items():
        if amounts[job]:
            end_s = start_s + work.run_s[job]
            changes[start_s] = changes.get(start_s, 0) + amounts[job]
            changes[end_s] = changes.get(end_s, 0) - amounts[job]
            starting.setdefault(start_s, []).append(job)
    # A stack of idle amounts in ascending order, each with the time at which it last applied.
    idles: list[float] = []
    until_s: list[float] = []
    idle: float = capacity
    for time_s in sorted(changes):
        while idles and idles[-1] >= idle:
            del idles[-1], until_s[-1]
        idles.append(idle)
        until_s.append(time_s)
        for job in starting.get(time_s, ()):
            if index := bisect_left(idles, amounts[job]):
                yield job, until_s[index - 1]
        idle -= changes[time_s]
