"""Measure the CPU time of simulated agents, and the pauses of their event loops."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import fmean
from time import thread_time  # Bound before the simulation replaces the clocks.

import trio

from tests.simulation.edges.process import CURRENT

SPEED_INTERVAL_S = 0.02


@dataclass(frozen=True, order=True)
class Pause:
    seconds: float = 0.0
    host: str = ""
    task: str = ""
    """The task that used most of the time."""


@dataclass
class Phase:
    cpu_s: Counter[str] = field(default_factory=Counter)
    longest: Pause = Pause()


class SpeedMeter(trio.abc.Instrument):
    """Times a fixed computation at equal intervals of CPU time, between the steps of tasks."""

    def __init__(self) -> None:
        self._speeds: list[float] = []
        self._due_s = 0.0

    def after_io_wait(self, timeout: float) -> None:
        began_s = thread_time()
        if began_s < self._due_s:
            return
        pauses = [Pause(number * 7 % 11, f"n{number}") for number in range(300)]
        pauses.sort()
        ended_s = thread_time()
        self._speeds.append(1 / (ended_s - began_s))
        self._due_s = ended_s + SPEED_INTERVAL_S

    def mean(self) -> float:
        """Return the number of computations per CPU second."""
        return fmean(self._speeds)


class LoopMeter(trio.abc.Instrument):
    """A pause is the CPU time of all tasks that one agent runs between two polls for I/O."""

    def __init__(self) -> None:
        self.task_cpu_s: Counter[str] = Counter()
        """The CPU time of all simulated processes, by the name of the trio task."""
        self._phase = Phase()
        self._began_s = thread_time()
        self._steps: dict[str, list[tuple[float, str]]] = {}

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._began_s = thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        spent_s = thread_time() - self._began_s
        process = task.context.get(CURRENT)
        if process is None:
            return
        self.task_cpu_s[task.name] += spent_s
        if process is process.host._agent:
            self._steps.setdefault(process.host.name, []).append((spent_s, task.name))

    def before_io_wait(self, timeout: float) -> None:
        for host, steps in self._steps.items():
            spent_s = sum(seconds for seconds, _ in steps)
            self._phase.cpu_s[host] += spent_s
            if spent_s > self._phase.longest.seconds:
                self._phase.longest = Pause(spent_s, host, max(steps)[1])
        self._steps.clear()

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Print one line of figures for the enclosed code."""
        self._phase = phase = Phase()
        began_s = trio.current_time()
        yield
        busiest, busiest_s = phase.cpu_s.most_common(1)[0]
        pause = phase.longest
        print(
            f"{name:18} {trio.current_time() - began_s:4.0f} virtual s;",
            f"CPU: all agents {phase.cpu_s.total():5.1f} s, {busiest:>3} {busiest_s:5.1f} s;",
            f"longest pause {pause.seconds * 1000:4.0f} ms ({pause.host}, {pause.task})",
            flush=True,
        )
