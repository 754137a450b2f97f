"""Sample the agents' resource usage and response times, which must not grow over a long run.

Only agents of the current version are sampled, because the released version uses different amounts.

Between the second and the last quarter of a run, a metric may grow by the amount in `LIMITS`. Each quarter is
represented by its minimum, because usage that varies with the jobs is not a leak. Response times use the median
instead.
"""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from fofoca_cli.lab import state, status
from tests.end_to_end.command_line import files_below
from tests.end_to_end.endurance.load import Load
from tests.upgrade.mixed_lab import MixedLab

EVERY_S = 10.0
SETTLED_S = 15.0
"""The minimum age of a sampled agent. An agent that has just started has not reached its normal usage."""
SAMPLES_MIN = 8
"""With fewer samples, the quarters are too small to compare."""


@dataclass(frozen=True)
class Limit:
    """The allowed value of a metric: `factor` times its earlier value, plus `margin`, plus `for_each_job` for each job
    accepted since.
    """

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
    """One sample of one node. `jobs` is the number of jobs submitted until then."""

    jobs: int
    values: dict[str, float]


class Samples:
    """The samples of all nodes of one lab."""

    def __init__(self, lab: MixedLab, load: Load) -> None:
        self._lab = lab
        self._load = load
        self._next_s = 0.0
        self._samples: dict[str, list[Sample]] = {name: [] for name in self._lab.nodes}

    def step(self, now: float) -> None:
        """Periodically sample every node whose current-version agent has run long enough."""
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
            "disk (MiB)": sum(map(_disk_bytes, _files_outside_etcd(Path(node.data)))) / 2**20,
            **({"answers (ms)": 1000 * median(latencies_s)} if latencies_s else {}),
        }

    def differences(self) -> Iterator[str]:
        """Yield a line for each metric that grew beyond its limit."""
        for name, metric, before, after, allowed in self._compared():
            if after > allowed:
                yield f"{name}: grew: {metric} from {before:.0f} to {after:.0f}; at most {allowed:.0f} is flat"

    def __str__(self) -> str:
        compared = self._compared()
        grown = [f"{name} {metric} {before:.0f} to {after:.0f}" for name, metric, before, after, _ in compared]
        return "; ".join(grown) or "too short to compare"

    def _compared(self) -> Iterator[tuple[str, str, float, float, float]]:
        """Yield the node, the metric, its values in the second and last quarter, and its allowed value."""
        for name, samples in self._samples.items():
            quarter = len(samples) // 4
            if len(samples) < SAMPLES_MIN:
                continue
            parts = samples[quarter : 2 * quarter], samples[-quarter:]
            jobs = parts[1][-1].jobs - parts[0][0].jobs
            for metric, limit in LIMITS.items():
                choose = median if metric.startswith("answers") else min
                values = [[sample.values[metric] for sample in part if metric in sample.values] for part in parts]
                if all(values):
                    before, after = map(choose, values)
                    yield name, metric, before, after, limit.factor * before + limit.margin + limit.for_each_job * jobs


def _age_s(pid: int) -> float:
    """Return how long a process has been running, or 0 if there is no such process."""
    started_s = state.start_ticks(pid) / os.sysconf("SC_CLK_TCK") if pid else 0.0
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started_s if started_s else 0.0


def _files_outside_etcd(data: Path) -> list[Path]:
    """Return the files of a node. etcd's files are left out, because their size depends on the membership."""
    return [path for path in files_below(data) if not path.is_relative_to(data / "etcd")]


def _disk_bytes(path: Path) -> int:
    with suppress(OSError):
        return path.lstat().st_blocks * 512
    return 0
