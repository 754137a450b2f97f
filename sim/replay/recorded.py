"""Machines whose use was recorded, every five minutes: as tasks to place, or as how other tasks behave.

All were recorded at the same time, and are played so: what all did at noon they do at noon. A recording that is over
begins again. Owns the draws; reading is `sim/traces/machines.py`'s. Same seed, same machines.
"""

from __future__ import annotations

import random
from array import array
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from scheduler.overcommit.relatives import Relatives
from sim.replay.nodes import Demand
from sim.replay.usage import STEP_S, Step

LIFE_S, LIFE_S_MAX = 12 * 3600.0, 72 * 3600.0
"""How long a task lives on the mean that is drawn from these machines, and at most."""


class Machine(NamedTuple):
    """What one had, and the shares of it that it used; one without memory has used all it had. `relatives`: what those
    go by that did the same work."""

    demand: Demand
    cpu: array[float]
    memory: array[float]
    relatives: Relatives = ()


class Recordings:
    """Where tasks' use comes from (`usage.Usage`), and tasks without end."""

    def __init__(self, machines: Sequence[Machine], seed: int = 0) -> None:
        self._machines = machines
        self._seed = seed

    def __len__(self) -> int:
        return len(self._machines)

    def of(self, task: int, at_s: float) -> Iterator[Step]:
        """Yield what the machine that the task draws did from that time of its recording on."""
        machine = self._draw(task)[0]
        step = int(at_s // STEP_S)
        age_s = 0.0
        while True:
            index = step % len(machine.cpu)
            yield Step(age_s, machine.cpu[index], machine.memory[index] if machine.memory else 1.0)
            step += 1
            age_s = step * STEP_S - at_s

    def task(self, number: int) -> tuple[Demand, float]:
        """Return what a task asks for, and how long it stays."""
        machine, rng = self._draw(number)
        return machine.demand, min(LIFE_S_MAX, max(STEP_S, rng.expovariate(1 / LIFE_S)))

    def relatives(self, task: int) -> Relatives:
        return self._draw(task)[0].relatives

    def _draw(self, task: int) -> tuple[Machine, random.Random]:
        rng = random.Random(f"recorded {self._seed} {task}")
        return rng.choice(self._machines), rng
