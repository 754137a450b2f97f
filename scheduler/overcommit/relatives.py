"""Finds similar tasks to predict a task's load by: those of the same owner and name, then those of the same image.

A level is what a task uses when everybody is as busy as on the mean of a day. One that is new is taken to be like its
nearest relatives, here or elsewhere, until its own past outweighs theirs. Bounded: tasks by those that live, relatives
by what was used last.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Mapping
from hashlib import blake2b
from typing import TypeVar

from scheduler.model.job import JobSpec
from scheduler.model.site import APPLICATION_VARIABLE

Relatives = tuple[int, ...]
"""What a task's relatives go by, the nearest first."""
RELATIVES_MAX = 512
PEER_RELATIVES_MAX = 2048
DECAY = 1 - 1 / 288
"""How much more a step counts than the one before: after a day a third of its weight is left."""
PRIOR_STEPS = 24.0
"""So many steps of its relatives a new task's own past has to outweigh."""
T = TypeVar("T")


def relatives_of(owner: str, spec: JobSpec) -> Relatives:
    """Return the keys of a task's relatives: numbers, because nodes exchange them and users' names are private."""
    application = dict(spec.env).get(APPLICATION_VARIABLE, "")
    program = application or spec.image.rpartition("/")[2].partition(":")[0] or "".join(spec.argv[:1])
    return hash_key(f"{owner}/{spec.name}"), hash_key(f"{application and 'site'}:{program}")


def hash_key(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(errors="replace"), digest_size=4).digest(), "big")


class Level:
    """What was used, by how busy everybody was; recent steps weigh more."""

    __slots__ = ("busy", "used")

    def __init__(self, used: float = 0.0, busy: float = 0.0) -> None:
        self.used, self.busy = used, busy

    def add(self, used: float, busy: float) -> None:
        self.used, self.busy = self.used * DECAY + used, self.busy * DECAY + busy

    @property
    def mean(self) -> float:
        """What was used on the mean of a day; 0 where nothing was seen."""
        return self.used / self.busy if self.busy else 0.0

    def towards(self, prior: float) -> float:
        """Return it, drawn towards `prior` as if that had been seen for some time."""
        return (self.used + PRIOR_STEPS * prior) / (self.busy + PRIOR_STEPS)


class Levels:
    """The levels of one node's tasks and their relatives, for one resource."""

    def __init__(self) -> None:
        self.tasks: dict[Hashable, Level] = {}
        self.relatives: OrderedDict[int, Level] = OrderedDict()
        self.peer_levels: OrderedDict[int, float] = OrderedDict()
        """What other nodes say: what is used on the mean of a day."""

    def level(self, task: Hashable, relatives: Relatives, used: float, busy: float = 1.0) -> float:
        """Return a task's level. An unknown task's is estimated from its present use and how busy all tasks are."""
        usual = used / busy
        for name in reversed(relatives):
            if name in self.peer_levels:
                usual = self.peer_levels[name] / busy
            group = self.relatives.get(name)
            if group is not None:
                usual = group.towards(usual)
        task_level = self.tasks.get(task)
        return usual if task_level is None else task_level.towards(usual)

    def learn(self, used: Iterable[tuple[Hashable, Relatives, float]], busy: float) -> None:
        """Take what each live task used in a step; others are forgotten, but not as relatives."""
        live, sums = dict[Hashable, Level](), dict[int, list[float]]()
        for task, relatives, amount in used:
            live[task] = self.tasks.get(task) or Level()
            live[task].add(amount, busy)
            for name in relatives:
                sums.setdefault(name, []).append(amount)
        self.tasks = live
        for name, amounts in sums.items():
            group = self.relatives.get(name) or Level()
            group.add(sum(amounts), busy * len(amounts))
            lru_put(self.relatives, name, group, RELATIVES_MAX)

    def merge_peer_levels(self, levels: Mapping[int, float]) -> None:
        """Believe what another node says of relatives."""
        for name, level in levels.items():
            lru_put(self.peer_levels, name, level, PEER_RELATIVES_MAX)


def lru_put(table: OrderedDict[int, T], name: int, value: T, size_max: int) -> None:
    """Keep a value as the newest; of too many the oldest goes."""
    table[name] = value
    table.move_to_end(name)
    if len(table) > size_max:
        table.popitem(last=False)
