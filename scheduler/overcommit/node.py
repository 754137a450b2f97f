"""Compute how much one node may commit to tasks, from fixed ratios or from learned usage.

With a fixed ratio, the permitted amount is that multiple of the allocatable capacity. With learning, the node predicts
the combined peak of its tasks (see `cpu_peak.py` and `memory_peak.py`), and the capacity above that peak can still be
committed. A new task must therefore fit with its full request, and afterwards counts with its predicted usage.

Memory is never committed beyond the amount that can be absorbed if every task uses its full request. That amount comes
from limits that are below requests, from swap, and from the risk that the operator accepts (`memory_permille_max`).

Agents and simulations share this code. It has no access to messages, the ledger or clocks.
"""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from math import sqrt
from operator import add, sub
from typing import Any, NamedTuple

from scheduler.model.job import JobSpec
from scheduler.model.report import Outlook
from scheduler.model.resources import Resources
from scheduler.overcommit.cpu_peak import PeakContribution, PeakEstimator, Sample
from scheduler.overcommit.memory_peak import PEAK_DECAY, SAFETY_SIGMAS, MemoryEstimator
from scheduler.overcommit.relatives import Relatives, relatives_of


@dataclass(frozen=True, slots=True)
class OvercommitPolicy:
    """The overcommit ratios that the operator allows, in thousandths of the allocatable capacity.

    A ratio of None is learned, up to the corresponding maximum.
    """

    cpu_permille: int | None = 1000
    memory_permille: int | None = 1000
    risk: float = 0.001
    cpu_permille_max: int = 16_000
    memory_permille_max: int = 1000


class Claim(NamedTuple):
    """A task's request and memory limit. If `guaranteed` is true, no part of the request is overcommitted."""

    request: Resources
    memory_limit_bytes: int = 0
    relatives: Relatives = ()
    guaranteed: bool = False
    is_slot: bool = False
    """Whether the claim is for a series of short tasks, which are not measured individually."""

    @property
    def max_bytes(self) -> int:
        """The maximum memory that the task can use."""
        return self.memory_limit_bytes or self.request.memory_bytes

    @property
    def entitled_bytes(self) -> int:
        """The memory that the task can use without exceeding its request or its limit."""
        return min(self.request.memory_bytes, self.max_bytes)


class Use(NamedTuple):
    """A task's CPU demand in cores and its non-reclaimable memory."""

    cores: float
    memory_bytes: float
    peak_bytes: float = 0.0
    """The highest memory usage since the task started, or 0 if it is unknown."""


def claim_of(owner: str, spec: JobSpec) -> Claim:
    return Claim(spec.request, spec.limit.memory_bytes, relatives_of(owner, spec), spec.limits.guaranteed)


class _Prediction(NamedTuple):
    """The predicted usage of one task or of all tasks. The first three fields match `PeakContribution`."""

    level: float = 0.0
    squares: float = 0.0
    requested: float = 0.0
    guaranteed_milli: int = 0
    memory_bytes: float = 0.0
    memory_variance: float = 0.0
    entitled_bytes: int = 0

    def plus(self, other: _Prediction) -> _Prediction:
        return _Prediction(*map(add, self, other))

    def minus(self, other: _Prediction) -> _Prediction:
        """Subtract `other`, clamping at 0 because rounding can make a difference negative."""
        return _Prediction(*(max(0, difference) for difference in map(sub, self, other)))


class NodeOvercommit:
    """The overcommit state of one node. `swap_bytes` is the amount of memory that the node can swap out."""

    def __init__(self, policy: OvercommitPolicy) -> None:
        self.policy = policy
        self.cpu = PeakEstimator(policy.risk)
        self.memory = MemoryEstimator()
        self.peak_cores: dict[Hashable, float] = {}
        """Each task's highest CPU use in any step of the last few weeks, in cores."""
        self.swap_bytes = 0
        self.halted = False
        """Whether further commitments are suspended because CPU or memory is under pressure."""
        self._claims: dict[Hashable, Claim] = {}
        self._parts: dict[Hashable, _Prediction] = {}
        self._total = _Prediction()

    @property
    def is_learning(self) -> bool:
        """Whether the CPU or memory overcommit ratio is learned from observed usage rather than configured."""
        return self.policy.cpu_permille is None or self.policy.memory_permille is None

    # --- Tasks on this node

    def reserve(self, key: Hashable, claim: Claim) -> None:
        """Add a task to the predicted peak usage, replacing any earlier entry for `key`."""
        self.release(key)
        self._claims[key] = claim
        self._parts[key] = self._predict(key, claim)
        self._total = self._total.plus(self._parts[key])

    def change(self, key: Hashable, request: Resources, claim: Claim | None = None) -> None:
        """Change a task's request. If `claim` is given, its limits change too."""
        self.reserve(key, (claim or self._claims[key])._replace(request=request))

    def release(self, key: Hashable) -> None:
        if self._claims.pop(key, None) is not None:
            self._total = self._total.minus(self._parts.pop(key))

    @property
    def claims(self) -> Mapping[Hashable, Claim]:
        return self._claims

    def requested_milli(self, key: Hashable) -> int:
        """Return a task's CPU request in millicores, or 0 if the task is gone."""
        claim = self._claims.get(key)
        return claim.request.cpu_milli if claim is not None else 0

    def learn(
        self, step_number: int, uses: Mapping[Any, Use], allocatable: Resources, overload_fraction: float | None = None
    ) -> None:
        """Update the CPU and memory usage models with each task's usage in one sampling interval.

        The predicted peak usage is then recomputed. See `PeakEstimator.learn` for `step_number` and
        `overload_fraction`.
        """
        measured_tasks = [(key, claim, uses[key]) for key, claim in self._claims.items() if key in uses]
        samples = []
        for key, claim, use in measured_tasks:
            requested_cores = claim.request.cpu_milli / 1000
            if requested_cores and not claim.guaranteed:
                samples.append(Sample(key, claim.relatives, requested_cores, min(requested_cores, use.cores)))
        shared_cores = (allocatable.cpu_milli - self._total.guaranteed_milli) / 1000
        self.cpu.learn(step_number, samples, shared_cores, overload_fraction)
        self.peak_cores = {
            key: max(use.cores, self.peak_cores.get(key, 0.0) * PEAK_DECAY) for key, _, use in measured_tasks
        }
        used_bytes = sum(use.memory_bytes for _, _, use in measured_tasks)
        self.memory.learn(
            [
                (key, claim.relatives, max(use.memory_bytes, use.peak_bytes), claim.request.memory_bytes)
                for key, claim, use in measured_tasks
            ],
            overloaded=used_bytes > allocatable.memory_bytes,
        )
        self._recompute()

    # --- Permitted capacity

    def peak(self) -> Resources:
        """Return the predicted worst-case demand of all tasks on this node."""
        load = PeakContribution(self._total.level, self._total.squares, self._total.requested)
        shared_cores = self.cpu.peak_of(load)
        memory = self._total.memory_bytes + SAFETY_SIGMAS * sqrt(self._total.memory_variance)
        return Resources(self._total.guaranteed_milli + round(shared_cores * 1000), round(memory))

    def outlook(self, pressure: tuple[int, ...] = ()) -> Outlook:
        confidence = min(1000, round(self.cpu.days_known * 1000))
        return Outlook(
            peak=self.peak(),
            confidence_permille=confidence,
            learns_cpu=self.policy.cpu_permille is None,
            learns_memory=self.policy.memory_permille is None,
            pressure=pressure,
        )

    def permitted(self, allocatable: Resources, committed: Resources) -> Resources:
        peak = self.peak() if self.is_learning else Resources()
        return Resources(
            self._permitted_cpu(allocatable.cpu_milli, committed.cpu_milli, peak.cpu_milli),
            self._permitted_memory(allocatable.memory_bytes, committed.memory_bytes, peak.memory_bytes),
            allocatable.extra,
        )

    def permille(self, allocatable: Resources, committed: Resources) -> tuple[int, int]:
        """Return the CPU and memory overcommit ratios in thousandths, as configured or learned. 1000 means none."""
        policy = self.policy
        permitted = self.permitted(allocatable, committed)
        cpu = policy.cpu_permille
        memory = policy.memory_permille
        if cpu is None:
            cpu = max(1, permitted.cpu_milli * 1000 // max(1, allocatable.cpu_milli))
        if memory is None:
            memory = max(1, permitted.memory_bytes * 1000 // max(1, allocatable.memory_bytes))
        return cpu, memory

    def freed_by(self, amount: Resources, committed: Resources) -> Resources:
        """Return the capacity that can be committed again once tasks with total request `amount` have exited."""
        if not self.is_learning:
            return amount
        peak = self.peak()
        policy = self.policy
        cpu = amount.cpu_milli
        memory = amount.memory_bytes
        if policy.cpu_permille is None and committed.cpu_milli > 0:
            cpu = cpu * min(peak.cpu_milli, committed.cpu_milli) // committed.cpu_milli
        if policy.memory_permille is None and committed.memory_bytes > 0:
            memory = memory * min(peak.memory_bytes, committed.memory_bytes) // committed.memory_bytes
        return Resources(cpu, memory, amount.extra)

    # --- Internals

    def _permitted_cpu(self, allocatable: int, committed: int, peak: int) -> int:
        permille = self.policy.cpu_permille
        if permille is not None:
            return allocatable * permille // 1000
        if self.halted:
            return committed
        return min(committed + allocatable - peak, allocatable * self.policy.cpu_permille_max // 1000)

    def _permitted_memory(self, allocatable: int, committed: int, peak: int) -> int:
        permille = self.policy.memory_permille
        if permille is not None:
            return allocatable * permille // 1000
        if self.halted:
            return committed
        absorbable = allocatable + self.swap_bytes - self._total.entitled_bytes
        accepted = allocatable * self.policy.memory_permille_max // 1000 - committed
        return committed + min(allocatable - peak, max(absorbable, accepted))

    def _predict(self, key: Hashable, claim: Claim) -> _Prediction:
        cpu_milli = claim.request.cpu_milli
        memory_bytes = claim.request.memory_bytes
        max_bytes = claim.max_bytes
        if claim.guaranteed:
            return _Prediction(
                guaranteed_milli=cpu_milli, memory_bytes=memory_bytes, entitled_bytes=claim.entitled_bytes
            )
        load = self.cpu.load(key, claim.relatives, cpu_milli / 1000)
        if not max_bytes:
            return _Prediction(*load)
        memory = self.memory.predict(key, claim.relatives, memory_bytes, max_bytes)
        return _Prediction(
            *load, memory_bytes=memory.peak, memory_variance=memory.variance, entitled_bytes=claim.entitled_bytes
        )

    def _recompute(self) -> None:
        self._parts = {key: self._predict(key, claim) for key, claim in self._claims.items()}
        values_by_field = zip(*self._parts.values(), strict=True)
        self._total = _Prediction(*map(sum, values_by_field))
