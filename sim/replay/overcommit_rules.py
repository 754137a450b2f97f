"""Rules that learn how far a simulated node can be overcommitted.

A rule predicts the peak usage of each task and of all tasks together. The capacity above that prediction can be
committed to new tasks, and a new task needs free capacity for its full request. A task with too little history is
predicted to use its full request.

`auto` is the agents' own rule, from `scheduler/overcommit/`. For comparison, this module implements the rules of Bashir
et al., "Take it to the limit" (EuroSys 2021): a percentile of each task's recent usage, the mean plus N standard
deviations of total usage, and the maximum of several rules.
"""

import re
from collections import deque
from collections.abc import Mapping, Sequence
from math import sqrt
from typing import NamedTuple, Protocol

from scheduler.model.resources import MIB, Resources
from scheduler.overcommit.cpu_peak import STEPS_PER_HOUR
from scheduler.overcommit.history import PeerProfiles, decode_digest, encode_digest
from scheduler.overcommit.node import Claim, NodeOvercommit, OvercommitPolicy, Use
from scheduler.overcommit.relatives import Relatives
from sim.errors import BadValue
from sim.replay.contention import SharedNode
from sim.replay.nodes import Demand, NodeSpec

STEP_S = 300.0
HISTORY_STEPS = 24
"""The number of steps of usage history to keep (two hours)."""
HISTORY_STEPS_MIN = 6
AUTO = "auto"
MEMORY_PERMILLE_MAX = 10_000
EXPECTED = (
    "Use a ratio up to 100, auto, or a rule such as 5sigma or p99. Join two rules with + to use the higher prediction."
)
_WORD = re.compile(r"(?P<sigmas>\d+(?:\.\d+)?)sigma|p(?P<percent>\d+(?:\.\d+)?)", re.ASCII)

Amount = float | str
"""The overcommit limit of a resource: a fixed ratio or the name of a rule."""


def parse_amount(text: str) -> Amount:
    """Parse a ratio or the name of a rule. Raises BadValue for invalid text."""
    text = text.strip().lower()
    try:
        return float(text)
    except ValueError:
        pass
    if text != AUTO:
        make_rules(text)  # This call only validates the text.
    return text


class Rule(Protocol):
    """A usage predictor for one resource on one node.

    The predicted peak is `base` plus the sum of `share` over all tasks.
    """

    base: float

    def learn(self, used: Mapping[int, float]) -> None: ...
    def share(self, task: int, request: float) -> float: ...


class Percentile:
    """Predicts a percentile of each task's recent usage."""

    base = 0.0

    def __init__(self, percent: float) -> None:
        self._percent = percent
        self._recent = _UsageHistory()
        self._predictions = dict[int, float]()

    def learn(self, used: Mapping[int, float]) -> None:
        self._predictions = {}
        for task, history in self._recent.record(used).items():
            rank = min(len(history) - 1, int(self._percent * len(history) / 100))
            self._predictions[task] = sorted(history)[rank]

    def share(self, task: int, request: float) -> float:
        return self._predictions.get(task, request)


class Sigmas:
    """Predicts the mean plus `count` standard deviations of the recent total usage."""

    def __init__(self, count: float) -> None:
        self.base = 0.0
        self._count = count
        self._recent = _UsageHistory()
        self._old = set[int]()

    def learn(self, used: Mapping[int, float]) -> None:
        histories = self._recent.record(used)
        self._old = set(histories)
        self.base = 0.0
        if histories:
            steps = min(map(len, histories.values()))
            sums = [sum(history[-back] for history in histories.values()) for back in range(1, steps + 1)]
            mean = sum(sums) / steps
            self.base = mean + self._count * sqrt(sum((total - mean) ** 2 for total in sums) / steps)

    def share(self, task: int, request: float) -> float:
        return 0.0 if task in self._old else request


class _UsageHistory:
    def __init__(self) -> None:
        self._used: dict[int, deque[float]] = {}

    def record(self, used: Mapping[int, float]) -> dict[int, deque[float]]:
        """Record one step of usage, and return the histories of the tasks that have enough samples."""
        self._used = {task: self._used.get(task) or deque(maxlen=HISTORY_STEPS) for task in used}
        for task, amount in used.items():
            self._used[task].append(amount)
        return {task: history for task, history in self._used.items() if len(history) >= HISTORY_STEPS_MIN}


def make_rules(text: str) -> list[Rule]:
    """Create the rules in a `+`-separated list. The highest prediction applies. Raises BadValue for an unknown rule."""
    rules: list[Rule] = []
    for word in text.split("+"):
        match = _WORD.fullmatch(word.strip())
        if match is None or (match["percent"] and float(match["percent"]) > 100):
            raise BadValue("overcommit", repr(text), EXPECTED)
        rules.append(Sigmas(float(match["sigmas"])) if match["sigmas"] else Percentile(float(match["percent"])))
    return rules


class Tally:
    """The predictions of several rules for one resource on one node, updated incrementally as tasks start and stop."""

    def __init__(self, rules: list[Rule]) -> None:
        self._rules = rules
        self._requests: dict[int, float] = {}
        self._shares: dict[int, list[float]] = {}
        self._sums = [0.0] * len(rules)

    def add(self, task: int, request: float) -> None:
        self._requests[task] = request
        self._shares[task] = [rule.share(task, request) for rule in self._rules]
        self._sums = [total + share for total, share in zip(self._sums, self._shares[task], strict=True)]

    def drop(self, task: int) -> None:
        del self._requests[task]
        self._sums = [total - share for total, share in zip(self._sums, self._shares.pop(task), strict=True)]

    def learn(self, used: Mapping[int, float]) -> None:
        for rule in self._rules:
            rule.learn(used)
        requests = self._requests
        self._requests = {}
        self._shares = {}
        self._sums = [0.0] * len(self._rules)
        for task, request in requests.items():
            self.add(task, request)

    @property
    def peak(self) -> float:
        """The highest predicted total usage."""
        return max(rule.base + total for rule, total in zip(self._rules, self._sums, strict=True))


class Free(NamedTuple):
    cpu_milli: int
    memory_mib: int


class NodeLimits:
    """The overcommit limits of one node.

    Resources with `auto` or a fixed ratio use the agents' implementation. Each resource with another rule uses a
    `Tally`.
    """

    def __init__(self, spec: NodeSpec, cpu: Amount, memory: Amount) -> None:
        self._allocatable = Resources(spec.cpu_milli, spec.memory_mib * MIB)
        permission = OvercommitPolicy(_permille(cpu), _permille(memory), memory_permille_max=MEMORY_PERMILLE_MAX)
        self.agent = NodeOvercommit(permission)
        self._cpu = _tally(cpu)
        self._memory = _tally(memory)
        self._committed = Resources()
        self._learns = AUTO in (cpu, memory)

    def reserve(self, task: int, demand: Demand, relatives: Relatives = ()) -> None:
        request = Resources(demand.cpu_milli, demand.memory_mib * MIB)
        self._committed = self._committed + request
        self.agent.reserve(task, Claim(request, relatives=relatives))
        for tally, amount in ((self._cpu, demand.cpu_milli), (self._memory, demand.memory_mib)):
            if tally is not None:
                tally.add(task, amount)

    def release(self, task: int, demand: Demand) -> None:
        self._committed = self._committed - Resources(demand.cpu_milli, demand.memory_mib * MIB)
        self.agent.release(task)
        for tally in filter(None, (self._cpu, self._memory)):
            tally.drop(task)

    def learn(self, step: int, used: Mapping[int, tuple[float, float]]) -> None:
        """Record each task's usage during a step, as (millicores, MiB)."""
        if self._learns:
            self.agent.learn(
                step, {task: Use(cpu / 1000, mib * MIB) for task, (cpu, mib) in used.items()}, self._allocatable
            )
        for index, tally in enumerate((self._cpu, self._memory)):
            if tally is not None:
                tally.learn({task: both[index] for task, both in used.items()})

    def free(self) -> Free:
        free = self.agent.permitted(self._allocatable, self._committed) - self._committed
        cpu = free.cpu_milli
        memory = free.memory_bytes // MIB
        if self._cpu is not None:
            cpu = int(self._allocatable.cpu_milli - self._cpu.peak)
        if self._memory is not None:
            memory = int(self._allocatable.memory_bytes // MIB - self._memory.peak)
        return Free(max(0, cpu), max(0, memory))


class UsageGossip:
    """Simulates the exchange of learned usage between agents.

    Every node receives every digest, so all nodes share one copy of the received data.
    """

    def __init__(self, nodes: Sequence[NodeLimits | SharedNode]) -> None:
        self._nodes = [node.agent for node in nodes]
        self._elsewhere = PeerProfiles()
        for node in self._nodes[1:]:
            node.cpu.levels.peer_levels = self._nodes[0].cpu.levels.peer_levels
            node.memory.peer_peaks = self._nodes[0].memory.peer_peaks

    def exchange(self, step: int) -> None:
        if step % STEPS_PER_HOUR:
            return
        for digest in filter(None, map(encode_digest, self._nodes)):
            self._elsewhere.merge(self._nodes[0], decode_digest(digest))
        for node in self._nodes:
            self._elsewhere.seed(node)


def _permille(amount: Amount) -> int | None:
    if amount == AUTO:
        return None
    return round(amount * 1000) if isinstance(amount, float) else 1000


def _tally(amount: Amount) -> Tally | None:
    if isinstance(amount, str) and amount != AUTO:
        return Tally(make_rules(amount))
    return None
