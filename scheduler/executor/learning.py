"""Learn how this node's tasks use CPU and memory, persist the model and share it with other nodes.

The samples of a few minutes form one learning step (see `overcommit/`). After each step the whole model is written to
the ledger, so that a restarted agent can continue with it. A digest is gossiped occasionally for new nodes and for
nodes that will run similar tasks.
"""

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.core.records import LEARNED, Rows
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.capacity import NodeCapacity
from scheduler.model.actions import Publish
from scheduler.model.config import SchedulerConfig
from scheduler.model.events import ResourcesMeasured, TaskUse
from scheduler.model.gpu_usage import GpuUsage
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation, AllocationId
from scheduler.overcommit.cpu_peak import STEPS_PER_HOUR
from scheduler.overcommit.demand import demands
from scheduler.overcommit.history import (
    GOSSIP_KEY,
    PeerProfiles,
    decode_digest,
    encode_digest,
    encode_history,
    restore_history,
)
from scheduler.overcommit.node import OvercommitPolicy, Use
from scheduler.settings.shared import Component, Shared

ROW = "node"
DIGESTS_PER_HOUR = 32
DEFAULT_STEP_S = 300.0
"""The default length of a step. With shorter steps, the model's hours and days shrink in proportion."""


class TaskNeed(NamedTuple):
    """A task's highest CPU use over a few minutes, its memory peak, and how long it has been observed."""

    allocation: Allocation
    most: Resources
    known_s: float
    gpu: GpuUsage | None = None


def permission_of(config: SchedulerConfig) -> OvercommitPolicy:
    return OvercommitPolicy(
        cpu_permille=None if config.learn_cpu else config.cpu_ratio_permille,
        memory_permille=None if config.learn_memory else config.memory_ratio_permille,
        risk=config.overcommit_risk,
        cpu_permille_max=config.cpu_ratio_permille_max,
        memory_permille_max=config.memory_ratio_permille_max,
    )


class _Step:
    """The samples of one learning step. Stores the sum of cores, the sample count and the peak memory per task."""

    def __init__(self, step_number: int) -> None:
        self.step_number = step_number
        self.samples = self.overloaded_samples = 0
        self._sums: dict[Hashable, Use] = {}
        self._counts: Counter[Hashable] = Counter()

    def add(self, uses: Mapping[Hashable, Use], *, overloaded_samples: bool) -> None:
        self.samples += 1
        if overloaded_samples:
            self.overloaded_samples += 1
        self._counts.update(uses.keys())
        for key, use in uses.items():
            before = self._sums.get(key, Use(0.0, 0))
            self._sums[key] = Use(before.cores + use.cores, max(before.memory_bytes, use.memory_bytes), use.peak_bytes)

    def uses(self) -> dict[Hashable, Use]:
        return {key: use._replace(cores=use.cores / self._counts[key]) for key, use in self._sums.items()}


class UsageLearning(Component):
    def __init__(self, shared: Shared, capacity: NodeCapacity) -> None:
        super().__init__(shared)
        self._step_s = shared.config.learning_step_s
        self._capacity = capacity
        self.overcommit = capacity.overcommit
        self._peer_digests = PeerProfiles()
        self._step: _Step | None = None
        self.latest: dict[AllocationId, TaskUse] = {}
        """The latest sample of each task."""

    def restore(self, rows: Rows) -> None:
        value = rows.get(LEARNED, {}).get(ROW)
        if value is not None:
            restore_history(self.overcommit, value)

    def on_measured(self, fx: Effects, event: ResourcesMeasured) -> bool | None:
        """Record a measurement of the tasks' usage. The overcommit model is updated once per sampling interval.

        Return whether the tasks' CPU demand, capped at their requests, exceeded the node's capacity. Return None if the
        measurement includes no task usage.
        """
        self.overcommit.swap_bytes = event.swap_bytes
        if event.tasks is None:
            return None
        self.latest = {use.id: use for use in event.tasks}
        claims = self.overcommit.claims
        uses = demands(claims, event.tasks, event.tasks_total, event.allocatable.cpu_milli)
        overloaded = self._demand_milli(uses) > event.allocatable.cpu_milli
        # The estimate for a task that is still starting is the usage of its predecessors, and must not become its own.
        measured = {str(task.id) for task in event.tasks}
        uses = {key: use for key, use in uses.items() if key in measured or claims[key].is_slot}
        step_number = int(event.unix_s // self._step_s)
        if self._step is not None and self._step.step_number != step_number:
            self._learn(fx, self._step, uses, event.allocatable)
            self._step = None
        if self._step is None:
            self._step = _Step(step_number)
        self._step.add(uses, overloaded_samples=overloaded)
        return overloaded

    def needs(self, allocations: Mapping[AllocationId, LocalAllocation]) -> Iterator[TaskNeed]:
        """Yield the observed peak usage of each running task."""
        for id_, local in allocations.items():
            history = self.overcommit.memory.tasks.get(str(id_))
            if local.running and local.live and history is not None:
                cpu_milli = round(self.overcommit.peak_cores.get(str(id_), 0.0) * 1000)
                yield TaskNeed(
                    local.allocation,
                    Resources(cpu_milli, round(history.peak)),
                    history.steps * DEFAULT_STEP_S,
                    local.gpu_usage(),
                )

    def on_gossip(self, value: bytes) -> None:
        """Merge another node's usage digest into the model. Raises BadMessage if it is malformed."""
        self._peer_digests.merge(self.overcommit, decode_digest(value))

    def _demand_milli(self, uses: Mapping[Hashable, Use]) -> float:
        """Return the tasks' CPU demand, capped at their requests. Use beyond a request is never guaranteed."""
        requested = self.overcommit.requested_milli
        return sum(min(requested(key), use.cores * 1000) for key, use in uses.items())

    def _learn(self, fx: Effects, step: _Step, latest: Mapping[Hashable, Use], allocatable: Resources) -> None:
        """Update the model with a finished step.

        The model learns only from live tasks. Short tasks of the step have exited, so `latest` adds their successors.
        """
        uses = step.uses()
        if not uses:
            return
        uses = {**latest, **uses}
        self.overcommit.learn(step.step_number, uses, allocatable, step.overloaded_samples / step.samples)
        self._capacity.changed = True
        fx.put(LEARNED, ROW, encode_history(self.overcommit))
        # Digests from a few nodes are enough, and the nodes should not all gossip at the same time.
        period_hours = -(-self._view.alive_count // DIGESTS_PER_HOUR)  # rounded up
        if (step.step_number + self._number) % (STEPS_PER_HOUR * period_hours) == 0:
            digest = encode_digest(self.overcommit)
            if digest is not None:
                fx.act(Publish(GOSSIP_KEY, digest, load=True))
