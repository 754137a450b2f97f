"""Batch workloads and the models that generate synthetic workloads.

Trace readers and models both produce a `Workload`. Batch jobs use the model of Lublin and Feitelson ("The workload on
parallel supercomputers", JPDC 63, 2003) with its parameters for a single job type. Services use a Poisson process with
a daily cycle. The same seed always produces exactly the same workload.

This module does not depend on clusters, policies or file formats.
"""

import math
import random
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from sim.errors import BadValue
from sim.replay.nodes import WHOLE_MILLI

JOBS_MAX = 10_000_000
DAY_S = 86_400
SLICE = re.compile(r"mig|(.*_)?(\d+c\.)?\d+g\.\d+gb\b.*")
"""Matches the GPU types that are MIG slices: the agents' `mig`, and NVIDIA's profiles such as `a100_1g.10gb`."""


class Job(NamedTuple):
    """A batch job. Times are in seconds, `need` is a processor count, and `user` is a number (-1 if unknown)."""

    id: int
    submit_s: float
    run_s: float
    estimate_s: float
    need: int
    user: int


class Details(NamedTuple):
    """Additional fields of a job in a trace: its owner, the cluster settings that it refers to, and its total
    resources.

    Unknown values are "" or 0.
    """

    user: str
    account: str = ""
    partition: str = ""
    memory_mib: int = 0
    gpus: int = 0
    nodes: int = 0
    licences: tuple[tuple[str, int], ...] = ()
    gpu_model: str = ""
    cpu_milli: int = 0
    """The exact CPU request, if it is not a whole number of cores."""
    requeued: bool = False
    """Whether this run was interrupted, and the trace has another row for the job's next run."""
    qos: str = ""
    carried: bool = False
    """Whether the job was already running or pending when the trace began. Such jobs are not arrivals of that day."""
    refusal: str = ""
    """The reason why a submission rule keeps the job from finishing."""
    backlog: bool = False
    """Whether the job is carried and was still pending. A larger cluster would have run it before the trace."""
    gpu_milli: int = 0
    """The thousandths of its one GPU that the job requests, or 0 for whole GPUs."""
    gpu_memory_mib: int = 0
    """The size of that part, if the job requests it by memory. `gpu_milli` applies where a GPU's size is unknown."""
    gpu_is_open: bool = False
    """Whether the part shares its GPU with other users' parts even if its partition does not allow that."""
    ignored: tuple[str, ...] = ()
    """The requests that no replay can honour, such as `gres/mps`."""

    @property
    def gpu_amount(self) -> float:
        """The number of GPUs, in which a part counts as its fraction."""
        return self.gpu_milli / WHOLE_MILLI or self.gpus

    def with_gpus(self, amount: float) -> Details:
        """Return the details with a number of GPUs, which is either whole or a fraction that is open to all."""
        milli = max(1, math.floor(amount * WHOLE_MILLI + 1e-6)) if amount else 0  # Three thirds must fit on one GPU.
        gpus = math.ceil(milli / WHOLE_MILLI)
        if milli % WHOLE_MILLI and (gpus > 1 or self.nodes > 1):
            return self._replace(gpus=gpus, ignored=(*self.ignored, "fractions of several GPUs"))
        return self._replace(gpus=gpus, gpu_milli=milli % WHOLE_MILLI, gpu_is_open=0 < milli < WHOLE_MILLI)


class JobUsage(NamedTuple):
    """A job's mean CPU usage and its peak memory, as fractions of its request. None means that it was not measured."""

    cpu: float | None = None
    memory: float | None = None
    gpu: float | None = None
    """The utilisation of each of the job's GPUs, as a fraction of a whole device."""
    gpu_memory_mib: float | None = None
    """The peak memory on each of the job's GPUs."""


class PartialUsage(JobUsage):
    """An estimate from a measurement that missed some nodes or steps of the job."""

    __slots__ = ()


UNMEASURED = JobUsage()


def job_usage(
    cpu_s: float, requested_core_s: float, peak_mib: float, requested_mib: float, *, is_partial: bool = False
) -> JobUsage:
    """Convert recorded amounts to fractions. Schedulers record 0 or a negative number if they measured nothing."""
    cpu = cpu_s / requested_core_s if 0 < cpu_s < math.inf and requested_core_s > 0 else None
    memory = peak_mib / requested_mib if 0 < peak_mib < math.inf and requested_mib > 0 else None
    if cpu is None and memory is None:
        return UNMEASURED
    return PartialUsage(cpu, memory) if is_partial else JobUsage(cpu, memory)


class Workload:
    """Batch jobs in submission order, stored in columns to avoid one object per job."""

    __slots__ = (
        "details", "estimate_s", "ids", "name", "needs", "recorded_waits_s", "run_s", "submit_s", "usage", "users",
    )  # fmt: skip

    def __init__(self, name: str) -> None:
        self.name = name
        self.ids: list[int] = []
        self.submit_s: list[float] = []
        self.run_s: list[float] = []
        self.estimate_s: list[float] = []
        self.needs: list[int] = []
        self.users: list[int] = []
        self.details: list[Details] = []
        """The details of each job. The list is empty if the trace has none."""
        self.recorded_waits_s: list[float | None] = []
        """The wait that the trace records for each job. The list is empty if the trace has none."""
        self.usage: list[JobUsage] = []
        """The measured usage of each job. The list is empty if the trace has none."""

    def __len__(self) -> int:
        return len(self.ids)

    def __iter__(self) -> Iterator[Job]:
        return map(Job, self.ids, self.submit_s, self.run_s, self.estimate_s, self.needs, self.users)

    def append(self, job: Job) -> None:
        """Add a job. Call `sort` afterwards if jobs are not added in submission order."""
        self.ids.append(job.id)
        self.submit_s.append(job.submit_s)
        self.run_s.append(job.run_s)
        self.estimate_s.append(job.estimate_s)
        self.needs.append(job.need)
        self.users.append(job.user)
        if self.usage:
            self.usage.append(UNMEASURED)

    def sort(self) -> None:
        """Sort the jobs by submission time. The sort is stable."""
        times = self.submit_s
        if times == sorted(times):
            return
        order = sorted(range(len(times)), key=times.__getitem__)
        self._fill(self, order)

    def select(self, jobs: Sequence[int]) -> Workload:
        """Return a workload with copies of the jobs at the given indexes, in that order."""
        selected = Workload(self.name)
        selected._fill(self, jobs)
        return selected

    def _fill(self, source: Workload, jobs: Sequence[int]) -> None:
        for column in self.__slots__:
            if column != "name" and (values := getattr(source, column)):
                setattr(self, column, [values[index] for index in jobs])

    def core_s(self, job: int) -> float:
        """Return the core time that a job requests for its run."""
        return self.needs[job] * self.run_s[job]

    def details_of(self, job: int) -> Details:
        """Return the details of the job at an index. Without details, users are named after their numbers."""
        if self.details:
            return self.details[job]
        return Details(f"u{self.users[job]}")

    def recorded_runs(self) -> list[tuple[float, float, int]]:
        """Return (start, end, processors) for each job that has a recorded start."""
        jobs = zip(self.submit_s, self.recorded_waits_s, self.run_s, self.needs, strict=False)
        return [(submit + wait, submit + wait + run, need) for submit, wait, run, need in jobs if wait is not None]


def peak_processors(ran: Iterable[tuple[float, float, int]]) -> int:
    """Return the peak number of processors in use, given the (start, end, processors) of each run."""
    changes = sorted(change for start_s, end_s, need in ran for change in ((end_s, -need), (start_s, need)))
    return max(accumulate(change for _, change in changes), default=0)


# --- Lublin and Feitelson's model
#
# The log2 of the job size has a two-stage uniform distribution. The log of the run time is a mixture of two gamma
# distributions, weighted by size. The log of the interarrival time is gamma distributed and scaled by the time of day.

SERIAL_SHARE = 0.244
POWER_OF_TWO_SHARE = 0.576
SIZE_LOW = 0.8
SIZE_MIDDLE_BELOW_HIGH = 2.5
SIZE_LOW_SHARE = 0.86
SHORT_RUN = (4.2, 0.94)
LONG_RUN = (312.0, 0.03)
SHORT_SHARE_PER_PROCESSOR = -0.0054
SHORT_SHARE = 0.78
LOG_RUN_MAX = 12.0
GAP = (10.2303, 0.4871)
DAY_PEAK = (8.1737, 3.9631)
DAY_START = 11
BUCKETS_PER_DAY = 48
ROUND_ESTIMATES_S = (60, 300, 600, 900, 1800, 3600, 7200, 14_400, 28_800, 43_200, 86_400, 129_600, 172_800, 259_200)


def lublin(jobs: int, processors: int, seed: int, load: float = 0.8, users: int = 100) -> Workload:
    """Generate a batch workload for a pool of `processors`, using Lublin and Feitelson's model.

    `load` is the total processor time of the jobs divided by the pool's capacity over the submission period. All
    interarrival times are scaled by one factor to reach it. The model has no estimates, so they imitate user behaviour:
    one to five times the run time, rounded up to a common limit. All times are whole seconds.
    """
    _check("jobs", jobs, 1 <= jobs <= JOBS_MAX, f"Use a value from 1 to {JOBS_MAX}.")
    _check("processors", processors, processors >= 1, "The value must be at least 1.")
    _check("load", load, 0 < load < 10, "The value must be greater than 0 and less than 10.")
    _check("users", users, users >= 1, "The value must be at least 1.")
    streams = [random.Random(f"lublin {seed} {name}") for name in ("size", "run", "gap", "estimate", "user")]
    sizes, runs, gaps, estimates, owners = streams
    work = Workload(f"lublin-{jobs}-{processors}-{seed}")
    needs = [_size(sizes, processors) for _ in range(jobs)]
    run_s = [_run_s(runs, need) for need in needs]
    submit_s = arrivals(gaps, jobs)
    processor_seconds = sum(map(int.__mul__, needs, run_s))
    stretch = processor_seconds / (load * processors * submit_s[-1]) if jobs > 1 else 1.0
    work.ids = list(range(1, jobs + 1))
    work.needs = needs
    work.run_s = list(run_s)
    work.submit_s = [int(time_s * stretch) for time_s in submit_s]
    work.estimate_s = [_estimate_s(estimates, duration_s) for duration_s in run_s]
    work.users = [min(int(owners.paretovariate(1.0)), users) for _ in range(jobs)]
    return work


def _size(rng: random.Random, processors: int) -> int:
    if processors == 1 or rng.random() < SERIAL_SHARE:
        return 1
    high = math.log2(processors)
    low = min(SIZE_LOW, high)
    middle = max(low, high - SIZE_MIDDLE_BELOW_HIGH)
    if rng.random() < SIZE_LOW_SHARE:
        log_size = rng.uniform(low, middle)
    else:
        log_size = rng.uniform(middle, high)
    if rng.random() < POWER_OF_TWO_SHARE:
        log_size = int(log_size + 0.5)
    return max(1, min(processors, int(2**log_size + 0.5)))


def _run_s(rng: random.Random, need: int) -> int:
    short_share = min(1.0, max(0.0, SHORT_SHARE + SHORT_SHARE_PER_PROCESSOR * need))
    while True:
        distribution = SHORT_RUN if rng.random() < short_share else LONG_RUN
        log_run = rng.gammavariate(*distribution)
        if log_run <= LOG_RUN_MAX:
            return max(1, int(math.exp(log_run)))


def arrivals(rng: random.Random, jobs: int) -> list[float]:
    """Generate arrival times. Gaps are drawn at a constant rate and stretched during the quiet hours of the day."""
    weights = day_weights()
    bucket_s = DAY_S / BUCKETS_PER_DAY
    times = []
    bucket = DAY_START
    bucket_left_s = bucket_s
    now = 0.0
    for _ in range(jobs):
        gap = math.exp(rng.gammavariate(*GAP))
        while gap > bucket_left_s * weights[bucket]:
            gap -= bucket_left_s * weights[bucket]
            now += bucket_left_s
            bucket = (bucket + 1) % BUCKETS_PER_DAY
            bucket_left_s = bucket_s
        passed = gap / weights[bucket]
        now += passed
        bucket_left_s -= passed
        times.append(now)
    return times


def day_weights() -> list[float]:
    """Return the relative arrival rate of each half hour from midnight, normalized to a mean of 1.

    The rates follow a gamma density that starts in the early morning and wraps past midnight.
    """
    shape, scale = DAY_PEAK
    weights = [0.0] * BUCKETS_PER_DAY
    for index in range(DAY_START, DAY_START + BUCKETS_PER_DAY):
        weights[index % BUCKETS_PER_DAY] = (index + 0.5) ** (shape - 1) * math.exp(-(index + 0.5) / scale)
    mean = sum(weights) / BUCKETS_PER_DAY
    return [weight / mean for weight in weights]


def _estimate_s(rng: random.Random, run_s: int) -> int:
    wanted = run_s * rng.uniform(1, 5)
    index = bisect_left(ROUND_ESTIMATES_S, wanted)
    if index < len(ROUND_ESTIMATES_S):
        return ROUND_ESTIMATES_S[index]
    return math.ceil(wanted)


# --- Services


class Container(NamedTuple):
    """A service container's arrival time, lifetime (infinity if it never leaves) and resource request."""

    arrive_s: float
    stay_s: float
    cpu_milli: int
    memory_mib: int


# (cpu_milli, memory_mib, weight). Small sizes are the most common.
SHAPES = (
    (250, 512, 20), (500, 1024, 20), (500, 4096, 5), (1000, 2048, 15), (2000, 4096, 10), (2000, 16_384, 5),
    (4000, 8192, 10), (4000, 32_768, 3), (8000, 16_384, 6), (8000, 65_536, 2), (16_000, 32_768, 3), (32_000, 65_536, 1),
)  # fmt: skip


def services(
    count: int, per_second: float, mean_stay_s: float, seed: int, day_swing: float = 0.5
) -> Iterator[Container]:
    """Yield container arrivals from a Poisson process whose rate varies by +/- `day_swing` over the day.

    Arrivals are generated by thinning (Lewis and Shedler 1979). Lifetimes are exponentially distributed, and sizes
    resemble those of a public cloud (`SHAPES`).
    """
    _check("count", count, 0 <= count <= 100 * JOBS_MAX, f"Use a value from 0 to {100 * JOBS_MAX}.")
    _check("per_second", per_second, per_second > 0, "The value must be greater than 0.")
    _check("mean_stay_s", mean_stay_s, mean_stay_s > 0, "The value must be greater than 0.")
    _check("day_swing", day_swing, 0 <= day_swing <= 1, "Use a value from 0 to 1.")
    rng = random.Random(f"services {seed}")
    sums = list(accumulate(weight for _, _, weight in SHAPES))
    peak = per_second * (1 + day_swing)
    now = 0.0
    generated = 0
    while generated < count:
        now += rng.expovariate(peak)
        rate = per_second * (1 + day_swing * math.sin(2 * math.pi * now / DAY_S))
        if rng.random() * peak > rate:
            continue
        cpu_milli, memory_mib, _ = SHAPES[bisect_left(sums, rng.random() * sums[-1])]
        generated += 1
        yield Container(now, rng.expovariate(1 / mean_stay_s), cpu_milli, memory_mib)


def _check(name: str, value: object, is_valid: bool, expected: str) -> None:
    if not is_valid:
        raise BadValue(name, value, expected)
