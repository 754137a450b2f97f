"""Use machine recordings, sampled every five minutes, as a source of tasks or of usage for other tasks.

All machines were recorded simultaneously and are replayed in sync, which preserves the correlation between them. A
recording loops when it ends. The same seed always selects the same machines. `sim/traces/machines.py` reads the
recordings.
"""

import random
from array import array
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from scheduler.overcommit.relatives import Relatives
from sim.replay.nodes import Demand
from sim.replay.usage import STEP_S, Step

LIFE_S = 12 * 3600.0
LIFE_S_MAX = 72 * 3600.0
"""The mean and maximum lifetime of a task that is generated from a recording."""


class Machine(NamedTuple):
    """A recorded machine's capacity and the fractions of it that were used at each step.

    A recording without memory samples counts as using all of its memory. `relatives` holds the keys that group machines
    with the same workload.
    """

    demand: Demand
    cpu: array[float]
    memory: array[float]
    relatives: Relatives = ()


class Recordings:
    """A source of task usage (`usage.Usage`), and an endless source of tasks."""

    def __init__(self, machines: Sequence[Machine], seed: int = 0) -> None:
        self._machines = machines
        self._seed = seed

    def __len__(self) -> int:
        return len(self._machines)

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        """Yield the usage of the machine that is assigned to the task, starting at time `at_s` of its recording."""
        machine, _ = self._draw(task)
        step = int(at_s // STEP_S)
        age_s = 0.0
        while True:
            index = step % len(machine.cpu)
            yield Step(age_s, machine.cpu[index], machine.memory[index] if machine.memory else 1.0)
            step += 1
            age_s = step * STEP_S - at_s

    def task(self, number: int) -> tuple[Demand, float]:
        """Return a task's demand and its lifetime in seconds."""
        machine, rng = self._draw(number)
        return machine.demand, min(LIFE_S_MAX, max(STEP_S, rng.expovariate(1 / LIFE_S)))

    def relatives(self, task: int) -> Relatives:
        machine, _ = self._draw(task)
        return machine.relatives

    def _draw(self, task: int) -> tuple[Machine, random.Random]:
        rng = random.Random(f"recorded {self._seed} {task}")
        return rng.choice(self._machines), rng
