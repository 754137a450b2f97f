"""What tasks really use, as shares of what they asked for, over their age: from a file, or from a model.

A file is CSV with a line for each change: `series,time_s,cpu,memory` (`series` may be left out for a single one): from
`time_s` after a task's start on, it uses that share of its requested CPU and memory; shares above 1 are bursts. Every
task draws one series by its own number, and runs through it again from the start when it is over. The model draws each
task's mean, phase and noise: a day's swing around a mean (Reiss et al., SoCC 2012, find use far below requests, and
days in it). Owns formats and draws; what use does to a node is another's business. Same seed, same use.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple, Protocol

from scheduler.overcommit.relatives import Relatives
from sim.errors import BadValue
from sim.replay.workload import DAY_S
from sim.tables import Row, open_table, read_with_format_detection
from sim.text_files import Findings

COLUMNS = ("time_s", "cpu", "memory")
SHARE_MAX = 100.0
# Of CPU and of memory: where half of all shares are higher, they are per cent.
PLAUSIBLE_SHARES = (10.0, 5.0)
STEP_S = 300.0


class Step(NamedTuple):
    """From this age on, this much of what was asked for."""

    age_s: float
    cpu: float
    memory: float


class Usage(Protocol):
    def of(self, task: int, at_s: float) -> Iterator[Step]:
        """Yield a task's steps, the first at age 0, for as long as anybody asks; `at_s` is when it starts."""


def relatives_of(usage: Usage, task: int) -> Relatives:
    """Return what tasks go by that behave like this one; a source of use may know none."""
    find: Callable[[int], Relatives] = getattr(usage, "relatives", lambda _task: ())
    return find(task)


class FullUsage:
    """Every task uses all it asked for, all the time."""

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        yield Step(0.0, 1.0, 1.0)


class TraceUsage:
    """What each task itself used on the mean, as its trace says."""

    def __init__(self, shares: Sequence[tuple[float, float]], relatives: Sequence[Relatives] = ()) -> None:
        self._shares = shares
        self._relatives = relatives

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        yield Step(0.0, *self._shares[task])

    def relatives(self, task: int) -> Relatives:
        return self._relatives[task] if self._relatives else ()


class Series:
    """Recorded series; see the module's header."""

    def __init__(self, series: list[list[Step]], seed: int = 0) -> None:
        self._series = series
        self._seed = seed

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        """Yield the steps of the series the task draws, again and again."""
        steps = self._series[self._draw(task)]
        if len(steps) == 1:
            yield steps[0]
            return
        # The last step lasts as long as the one before it did.
        span_s = steps[-1].age_s + (steps[-1].age_s - steps[-2].age_s)
        begun_s = 0.0
        while True:
            for age_s, cpu, memory in steps:
                yield Step(begun_s + age_s, cpu, memory)
            begun_s += span_s

    def relatives(self, task: int) -> Relatives:
        """Return the same for all that draw the same series."""
        return (self._draw(task),)

    def _draw(self, task: int) -> int:
        return random.Random(f"usage {self._seed} {task}").randrange(len(self._series))


class Model:
    """A day's swing around each task's own mean; memory moves a quarter as much as CPU."""

    def __init__(self, mean: float = 0.4, swing: float = 0.5, noise: float = 0.2, seed: int = 0) -> None:
        for name, value, high in (("mean", mean, SHARE_MAX), ("swing", swing, 1.0), ("noise", noise, 2.0)):
            if not 0 <= value <= high:
                raise BadValue(f"usage {name}", value, f"Use a value from 0 to {high:g}.")
        self.mean, self.swing, self.noise, self.seed = mean, swing, noise, seed

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        rng = random.Random(f"usage {self.seed} {task}")
        mean = self.mean * rng.lognormvariate(0.0, self.noise)
        phase = rng.gauss(0.0, 0.1)
        age_s = 0.0
        while True:
            day = math.sin(2 * math.pi * ((at_s + age_s) / DAY_S + phase))
            jitter = rng.lognormvariate(0.0, self.noise / 2)
            cpu = min(SHARE_MAX, mean * (1 + self.swing * day) * jitter)
            memory = min(SHARE_MAX, mean * (1 + self.swing * day / 4))
            yield Step(age_s, cpu, memory)
            age_s += STEP_S


def parse_model(text: str, seed: int = 0) -> Model:
    """Read `mean=0.4,swing=0.5,noise=0.2`, each of which may be left out; raises BadValue."""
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
    """Read recorded series; raises BadTrace for a file that holds none, and with `strict` for the first bad line."""
    findings = Findings(path, strict)
    rows = read_with_format_detection(findings, lambda: _read_rows(findings)) or findings.refuse(
        "no usage series found"
    )
    scales = _scales([step for _, step in rows], findings)
    steps: dict[str, list[Step]] = {}
    for name, (age_s, cpu, memory) in rows:
        step = Step(age_s, cpu * scales[0], memory * scales[1])
        if max(step.cpu, step.memory) > SHARE_MAX:
            findings.leave_out(f"usage is more than {SHARE_MAX:g} times the request")
        else:
            steps.setdefault(name, []).append(step)
    return Series(list(steps.values()), seed) if steps else findings.refuse("no usage series found"), findings


def _read_rows(findings: Findings) -> list[tuple[str, Step]]:
    """Every good row with the name of its series; shares as the file has them."""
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
    """Return what makes shares of CPU and memory: 1, or 0.01 where they can only be per cent."""
    columns = [step.cpu for step in steps], [step.memory for step in steps]
    if any(median(column) > high for column, high in zip(columns, PLAUSIBLE_SHARES, strict=True)):
        findings.assume(
            "usage values are read as percentages, because tasks would otherwise use many times their requests"
        )
        return (0.01 if max(columns[0]) > 2 else 1.0), (0.01 if max(columns[1]) > 2 else 1.0)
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
