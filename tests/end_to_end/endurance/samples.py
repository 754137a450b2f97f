"""What agents take of their hosts in the long run, and how fast they answer: it must stay flat (no test module).

Of the present release, as the released one takes other amounts.

A measure may grow by what LIMITS says between the second and the last quarter of a run. Of each quarter the least value
counts, for what comes and goes with jobs is no leak; of answers the median.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from node.lab import state, status
from tests.end_to_end.command_line import files_below
from tests.end_to_end.endurance.load import Load
from tests.upgrade.mixed_lab import NODES, MixedLab

EVERY_S = 10.0
SETTLED_S = 15.0
"""An agent that has just started has less than it needs."""
SAMPLES_MIN = 8
"""Fewer have no quarters worth comparing."""


@dataclass(frozen=True)
class Limit:
    """`times` what it was, and so much more; `for_each_job`: of those that were taken meanwhile and are remembered."""

    factor: float
    margin: float
    for_each_job: float = 0.0


LIMITS = {
    "memory (MiB)": Limit(1.1, 8.0, 0.02),
    "descriptors": Limit(1.0, 16.0),
    "disk (MiB)": Limit(1.1, 64.0, 0.5),
    "answers (ms)": Limit(3.0, 500.0),
}


@dataclass(frozen=True)
class Sample:
    """One look at one node; `jobs`: how many had been submitted by then."""

    jobs: int
    values: dict[str, float]


class Samples:
    """Of one lab."""

    def __init__(self, lab: MixedLab, load: Load) -> None:
        self._lab = lab
        self._load = load
        self._next_s = 0.0
        self._samples: dict[str, list[Sample]] = {name: [] for name in NODES}

    def step(self, now: float) -> None:
        """Look at every node whose present agent has run for a while, now and then."""
        if now < self._next_s:
            return
        self._next_s = now + EVERY_S
        for name in self._lab.present:
            if _age_s(status.agent_pid(self._lab.node(name))) < SETTLED_S:
                continue
            with suppress(OSError, StopIteration):
                values = self._measure(name)
                self._samples[name].append(Sample(len(self._load.submissions), values))

    def _measure(self, name: str) -> dict[str, float]:
        node = self._lab.node(name)
        process = Path(f"/proc/{status.agent_pid(node)}")
        latencies_s, self._load.latencies_s[name] = self._load.latencies_s[name], []
        return {
            "memory (MiB)": int((process / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20,
            "descriptors": len(os.listdir(process / "fd")),
            "disk (MiB)": sum(map(_disk_bytes, files_below(Path(node.data)))) / 2**20,
            **({"answers (ms)": 1000 * median(latencies_s)} if latencies_s else {}),
        }

    def differences(self) -> Iterator[str]:
        """Return a line for each measure that grew beyond its limit."""
        for name, metric, before, after, allowed in self._compared():
            if after > allowed:
                yield f"{name}: grew: {metric} from {before:.0f} to {after:.0f}; at most {allowed:.0f} is flat"

    def __str__(self) -> str:
        compared = self._compared()
        grown = [f"{name} {metric} {before:.0f} to {after:.0f}" for name, metric, before, after, _ in compared]
        return "; ".join(grown) or "too short to compare"

    def _compared(self) -> Iterator[tuple[str, str, float, float, float]]:
        """Node, measure, its value in the second quarter and in the last, and how much it may be by then."""
        for name, samples in self._samples.items():
            quarter = len(samples) // 4
            if len(samples) < SAMPLES_MIN:
                continue
            parts = samples[quarter : 2 * quarter], samples[-quarter:]
            jobs = parts[1][-1].jobs - parts[0][0].jobs
            for metric, limit in LIMITS.items():
                choose = median if metric.startswith("answers") else min
                values = [[each.values[metric] for each in part if metric in each.values] for part in parts]
                if all(values):
                    before, after = map(choose, values)
                    yield name, metric, before, after, limit.factor * before + limit.margin + limit.for_each_job * jobs


def _age_s(pid: int) -> float:
    """For how long a process has run; 0 for none."""
    started_s = state.start_ticks(pid) / os.sysconf("SC_CLK_TCK") if pid else 0.0
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started_s if started_s else 0.0


def _disk_bytes(path: Path) -> int:
    with suppress(OSError):
        return path.lstat().st_blocks * 512
    return 0
