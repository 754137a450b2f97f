"""Sources of the actual resource usage of tasks, as fractions of their requests over their lifetime.

A usage file is CSV with one row per change and the columns `series,time_s,cpu,memory`. The `series` column is optional
if there is only one series. From `time_s` after its start, a task uses the given fractions of its requested CPU and
memory. Fractions above 1 are bursts. Each task selects a series at random, based on its number, and the series loops
when it ends.

The synthetic model draws a mean, a phase and noise for each task, and applies a daily cycle. Reiss et al. (SoCC 2012)
found usage far below requests, with daily patterns.

The same seed always produces the same usage. This module does not model the effect of usage on nodes.
"""

import math
import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple, Protocol

from scheduler.overcommit.relatives import Relatives
from sim.errors import BadValue
from sim.replay.tasks import MeasuredVisit, Visit
from sim.replay.workload import DAY_S
from sim.table_syntax import Row
from sim.tables import open_table, read_with_format_detection
from sim.text_files import Findings

COLUMNS = ("time_s", "cpu", "memory")
SHARE_MAX = 100.0
# Limits for CPU and memory. If a column's median exceeds its limit, the values are read as percentages.
PLAUSIBLE_SHARES = (10.0, 5.0)
STEP_S = 300.0


class Step(NamedTuple):
    """The fractions of its requested CPU and memory that a task uses from age `age_s` onward."""

    age_s: float
    cpu: float
    memory: float


class Usage(Protocol):
    def of(self, task: int, at_s: float) -> Iterator[Step]:
        """Yield the usage steps of a task that starts at `at_s`.

        The first step has age 0, and the sequence can be endless.
        """


def relatives_of(usage: Usage, task: int) -> Relatives:
    """Return the keys that group this task with similar tasks, or an empty tuple if the source has none."""
    find: Callable[[int], Relatives] = getattr(usage, "relatives", lambda _task: ())
    return find(task)


class FullUsage:
    """A usage source in which every task always uses its full request."""

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        yield Step(age_s=0.0, cpu=1.0, memory=1.0)


class TraceUsage:
    """A usage source in which each task uses its own mean usage from the trace."""

    def __init__(self, shares: Sequence[tuple[float, float]], relatives: Sequence[Relatives] = ()) -> None:
        self._shares = shares
        self._relatives = relatives

    @classmethod
    def from_visits(cls, visits: Sequence[Visit]) -> TraceUsage:
        measured = [visit if isinstance(visit, MeasuredVisit) else MeasuredVisit(*visit) for visit in visits]
        return cls([visit.used for visit in measured], [visit.relatives for visit in measured])

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        yield Step(0.0, *self._shares[task])

    def relatives(self, task: int) -> Relatives:
        return self._relatives[task] if self._relatives else ()


class Series:
    """A usage source that assigns one of several recorded series to each task. Create it with `read_series`."""

    def __init__(self, series: list[list[Step]], seed: int = 0) -> None:
        self._series = series
        self._seed = seed

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        """Yield the steps of the task's series in an endless loop."""
        steps = self._series[self._draw(task)]
        if len(steps) == 1:
            yield steps[0]
            return
        # The last step has the same duration as the step before it.
        span_s = steps[-1].age_s + (steps[-1].age_s - steps[-2].age_s)
        begun_s = 0.0
        while True:
            for age_s, cpu, memory in steps:
                yield Step(begun_s + age_s, cpu, memory)
            begun_s += span_s

    def relatives(self, task: int) -> Relatives:
        """Return a key that is shared by all tasks with the same series."""
        return (self._draw(task),)

    def _draw(self, task: int) -> int:
        return random.Random(f"usage {self._seed} {task}").randrange(len(self._series))


class Model:
    """A synthetic usage source with a daily cycle around each task's mean. Memory varies a quarter as much as CPU."""

    def __init__(self, mean: float = 0.4, swing: float = 0.5, noise: float = 0.2, seed: int = 0) -> None:
        for name, value, high in (("mean", mean, SHARE_MAX), ("swing", swing, 1.0), ("noise", noise, 2.0)):
            if not 0 <= value <= high:
                raise BadValue(f"usage {name}", value, f"Use a value from 0 to {high:g}.")
        self.mean = mean
        self.swing = swing
        self.noise = noise
        self.seed = seed

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        rng = random.Random(f"usage {self.seed} {task}")
        mean = self.mean * rng.lognormvariate(0.0, self.noise)
        phase = rng.gauss(0.0, 0.1)
        age_s = 0.0
        while True:
            daily_cycle = math.sin(2 * math.pi * ((at_s + age_s) / DAY_S + phase))
            jitter = rng.lognormvariate(0.0, self.noise / 2)
            cpu = min(SHARE_MAX, mean * (1 + self.swing * daily_cycle) * jitter)
            memory = min(SHARE_MAX, mean * (1 + self.swing * daily_cycle / 4))
            yield Step(age_s, cpu, memory)
            age_s += STEP_S


def parse_model(text: str, seed: int = 0) -> Model:
    """Parse `mean=0.4,swing=0.5,noise=0.2`, in which every item is optional. Raises BadValue for invalid text."""
    values = {}
    for pair in filter(None, text.split(",")):
        name, _, value = pair.partition("=")
        try:
            values[name.strip()] = float(value)
        except ValueError:
            raise BadValue("usage", repr(pair), "Use NAME=NUMBER, where NAME is mean, swing or noise.") from None
    if not values.keys() <= {"mean", "swing", "noise"}:
        raise BadValue("usage", repr(text), "Use NAME=NUMBER, where NAME is mean, swing or noise.")
    return Model(**values, seed=seed)


def read_series(path: str | Path, strict: bool = False, seed: int = 0) -> tuple[Series, Findings]:
    """Read usage series from a CSV file.

    Raises BadTrace if the file contains no series or, with `strict`, at the first bad line.
    """
    findings = Findings(path, strict)
    rows = read_with_format_detection(findings, lambda: _read_rows(findings))
    if not rows:
        findings.refuse("no usage series found")
    cpu_scale, memory_scale = _scales([step for _, step in rows], findings)
    steps: dict[str, list[Step]] = {}
    for name, (age_s, cpu, memory) in rows:
        step = Step(age_s, cpu * cpu_scale, memory * memory_scale)
        if max(step.cpu, step.memory) > SHARE_MAX:
            findings.leave_out(f"usage is more than {SHARE_MAX:g} times the request")
        else:
            steps.setdefault(name, []).append(step)
    if not steps:
        findings.refuse("no usage series found")
    return Series(list(steps.values()), seed), findings


def _read_rows(findings: Findings) -> list[tuple[str, Step]]:
    """Return each valid row with the name of its series. The values are not scaled."""
    ages: dict[str, float] = {}
    share = partial(_share, findings)
    readers: dict[str, Callable[[str], float]] = {"time_s": findings.time_s, "cpu": share, "memory": share}

    def parse_row(row: Row) -> tuple[str, Step]:
        step = Step(*(_amount(name, readers[name], row[table.columns[name]]) for name in COLUMNS))
        series = row[table.columns["series"]].strip() if table.columns["series"] >= 0 else ""
        if series not in ages and step.age_s:
            raise ValueError("time_s: a series must start at 0")
        if series in ages and step.age_s <= ages[series]:
            raise ValueError(f"time_s: {step.age_s:g} must be later than {ages[series]:g}")
        ages[series] = step.age_s
        return series, step

    with open_table(findings, {name: (name,) for name in (*COLUMNS, "series")}, ("series",)) as table:
        return table.read(parse_row)


def _scales(steps: list[Step], findings: Findings) -> tuple[float, float]:
    """Return the scale factors for CPU and memory: 0.01 if the values must be percentages, and otherwise 1."""
    columns = [step.cpu for step in steps], [step.memory for step in steps]
    if any(median(column) > high for column, high in zip(columns, PLAUSIBLE_SHARES, strict=True)):
        findings.assume(
            "usage values are read as percentages, because tasks would otherwise use many times their requests"
        )
        cpu_scale = 0.01 if max(columns[0]) > 2 else 1.0
        memory_scale = 0.01 if max(columns[1]) > 2 else 1.0
        return cpu_scale, memory_scale
    largest = max(map(max, columns))
    if largest > 2:
        findings.assume(f"a usage of 1 means a task's full request, and the largest value is {largest:g} times that")
    return 1.0, 1.0


def _share(findings: Findings, text: str) -> float:
    text = text.strip()
    return findings.number(text.removesuffix("%")) * (0.01 if text.endswith("%") else 1)


def _amount(name: str, read: Callable[[str], float], text: str) -> float:
    try:
        value = read(text)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    if not (math.isfinite(value) and value >= 0):
        raise ValueError(f"{name}: {value} is not a finite number of at least 0")
    return value
