"""Predict a task's load from its *relatives*: tasks with the same owner and name, then tasks with the same image.

A task's *level* is its usage when the node is as busy as on the daily average. A new task starts with the level of its
closest relatives, on this node or on others, until its own history outweighs theirs.

Memory use is bounded. Only live tasks are tracked, and groups of relatives are evicted least recently used first.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from hashlib import blake2b

from scheduler.model.job import JobSpec
from scheduler.model.site import APPLICATION_VARIABLE

Relatives = tuple[int, ...]
"""The keys of the groups that a task belongs to, the closest first."""
RELATIVES_MAX = 512
PEER_RELATIVES_MAX = 2048
DECAY = 1 - 1 / 288  # A day has 288 steps of five minutes.
"""Decay per step of past samples. About a third of a sample's weight remains after a day."""
PRIOR_STEPS = 24.0
"""The weight of the relatives' level, in steps of the task's own history."""


def relatives_of(owner: str, spec: JobSpec) -> Relatives:
    """Return the keys of the groups of similar tasks from which a task's usage is predicted.

    Tasks are similar if they have the same owner and name, or the same image. The keys are hashes, because nodes
    exchange them and user names are private.
    """
    application = dict(spec.env).get(APPLICATION_VARIABLE, "")
    _, _, tagged_image = spec.image.rpartition("/")
    image_name, _, _ = tagged_image.partition(":")
    command = spec.argv[0] if spec.argv else ""
    program = application or image_name or command
    kind = "site" if application else ""
    return hash_key(f"{owner}/{spec.name}"), hash_key(f"{kind}:{program}")


def hash_key(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(errors="replace"), digest_size=4).digest(), "big")


@dataclass(slots=True, eq=False)
class Level:
    """The exponentially weighted ratio of usage to the node's busy factor."""

    used: float = 0.0
    busy: float = 0.0

    def add(self, used: float, busy: float) -> None:
        self.used = self.used * DECAY + used
        self.busy = self.busy * DECAY + busy

    @property
    def mean(self) -> float:
        """The mean observed CPU usage in cores, corrected for how busy the node was. It is 0 without observations."""
        return self.used / self.busy if self.busy else 0.0

    def towards(self, prior: float) -> float:
        """Return the mean observed CPU usage, blended with the initial estimate `prior`.

        `prior` has the weight of `PRIOR_STEPS` sampling intervals, so it matters less as observations accumulate.
        """
        return (self.used + PRIOR_STEPS * prior) / (self.busy + PRIOR_STEPS)


class Levels:
    """The levels of one node's tasks and their relatives, for one resource."""

    def __init__(self) -> None:
        self.tasks: dict[Hashable, Level] = {}
        self.relatives: OrderedDict[int, Level] = OrderedDict()
        self.peer_levels: OrderedDict[int, float] = OrderedDict()
        """The mean daily usage of groups of relatives, as reported by other nodes."""

    def level(self, task: Hashable, relatives: Relatives, used: float, busy: float = 1.0) -> float:
        """Estimate a task's typical CPU usage from its history and that of `relatives`, its groups of similar tasks.

        Without any history, the estimate is `used` divided by `busy`, the node's ratio of actual to typical usage.
        """
        prior = used / busy
        for name in reversed(relatives):
            if name in self.peer_levels:
                prior = self.peer_levels[name] / busy
            group = self.relatives.get(name)
            if group is not None:
                prior = group.towards(prior)
        task_level = self.tasks.get(task)
        return prior if task_level is None else task_level.towards(prior)

    def learn(self, used: Iterable[tuple[Hashable, Relatives, float]], busy: float) -> None:
        """Record each live task's CPU usage in one sampling interval, for the task and its groups of similar tasks.

        `busy` is the node's ratio of actual to typical usage. Tasks that are not in `used` are dropped, but still count
        in their groups.
        """
        live = dict[Hashable, Level]()
        amounts_by_group = dict[int, list[float]]()
        for task, relatives, amount in used:
            live[task] = self.tasks.get(task) or Level()
            live[task].add(amount, busy)
            for name in relatives:
                amounts_by_group.setdefault(name, []).append(amount)
        self.tasks = live
        for name, amounts in amounts_by_group.items():
            group = self.relatives.get(name) or Level()
            group.add(sum(amounts), busy * len(amounts))
            lru_put(self.relatives, name, group, RELATIVES_MAX)

    def merge_peer_levels(self, levels: Mapping[int, float]) -> None:
        """Store the typical CPU usage that another node reports for each group of similar tasks."""
        for name, level in levels.items():
            lru_put(self.peer_levels, name, level, PEER_RELATIVES_MAX)


def lru_put[T](table: OrderedDict[int, T], name: int, value: T, size_max: int) -> None:
    """Store a value as the most recent entry, and evict the oldest entry if there are more than `size_max`."""
    table[name] = value
    table.move_to_end(name)
    if len(table) > size_max:
        table.popitem(last=False)
