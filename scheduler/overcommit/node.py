"""How much one node may promise to tasks: by fixed ratios, or by what it has learnt of its tasks.

With a fixed ratio, `permitted` is that many times what is allocatable. What is learnt instead is the peak of all that
runs here (`cpu_peak.py`, `memory_peak.py`); what that leaves may still be promised, so a task that comes needs room for
all it asks for, and then counts with what it is expected to want. The same code in agents and in simulations.

Of memory never more is promised than could be caught if all tasks took what they asked for: by what their limits keep
them from, by swap, and by what the operator takes on himself (`memory_permille_max`). May not know messages, ledgers or
clocks.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from math import sqrt
from operator import add, sub
from typing import Any, NamedTuple

from scheduler.model.job import JobSpec
from scheduler.model.report import Outlook
from scheduler.model.resources import Resources
from scheduler.overcommit.cpu_peak import Load, PeakEstimator, Sample
from scheduler.overcommit.memory_peak import PEAK_DECAY, SAFETY_SIGMAS, MemoryEstimator
from scheduler.overcommit.relatives import Relatives, relatives_of


@dataclass(frozen=True, slots=True)
class OvercommitPolicy:
    """What an operator permits, per 1000 allocatable. A ratio of None is learnt, within its bound."""

    cpu_permille: int | None = 1000
    memory_permille: int | None = 1000
    risk: float = 0.001
    cpu_permille_max: int = 16_000
    memory_permille_max: int = 1000


class Claim(NamedTuple):
    """What a task asked for, and what its memory's limit is. `guaranteed`: nothing of it may be promised to others."""

    request: Resources
    memory_limit_bytes: int = 0
    relatives: Relatives = ()
    guaranteed: bool = False

    @property
    def max_bytes(self) -> int:
        """What it can take at all."""
        return self.memory_limit_bytes or self.request.memory_bytes

    @property
    def entitled_bytes(self) -> int:
        """What it may take without doing wrong."""
        return min(self.request.memory_bytes, self.max_bytes)


class Use(NamedTuple):
    """What a task wanted of a core, and what it had of memory that can't be taken back at once."""

    cores: float
    memory_bytes: float


def claim_of(owner: str, spec: JobSpec) -> Claim:
    return Claim(spec.request, spec.limit.memory_bytes, relatives_of(owner, spec), spec.limits.guaranteed)


class _Prediction(NamedTuple):
    """What is expected of one task, or of all together: first as in Load; `own_milli`: CPU that is guaranteed."""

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
        """Return it without a part; rounded, a difference may come to lie below 0."""
        return _Prediction(*(max(0, each) for each in map(sub, self, other)))


class NodeOvercommit:
    """For one node. `swap_bytes`: how much memory can be swapped out there."""

    def __init__(self, policy: OvercommitPolicy) -> None:
        self.policy = policy
        self.cpu = PeakEstimator(policy.risk)
        self.memory = MemoryEstimator()
        self.peak_cores: dict[Hashable, float] = {}
        """The most cores that each task used in a step of the last weeks."""
        self.swap_bytes = 0
        self.halted = False
        """Whether nothing more is to be promised for now, as something is short."""
        self._claims: dict[Hashable, Claim] = {}
        self._parts: dict[Hashable, _Prediction] = {}
        self._total = _Prediction()

    @property
    def is_learning(self) -> bool:
        """Whether anything permitted here is learnt."""
        return self.policy.cpu_permille is None or self.policy.memory_permille is None

    # --- what runs here

    def reserve(self, key: Hashable, claim: Claim) -> None:
        """A task comes, or asks for something else from now on."""
        self.release(key)
        self._claims[key] = claim
        self._parts[key] = self._predict(key, claim)
        self._total = self._total.plus(self._parts[key])

    def change(self, key: Hashable, request: Resources, claim: Claim | None = None) -> None:
        """A task asks for another amount; with `claim`, it has other limits too."""
        self.reserve(key, (claim or self._claims[key])._replace(request=request))

    def release(self, key: Hashable) -> None:
        if self._claims.pop(key, None) is not None:
            self._total = self._total.minus(self._parts.pop(key))

    def requested_milli(self, key: Hashable) -> int:
        """Return the CPU that a task asked for; 0 for one that is gone."""
        claim = self._claims.get(key)
        return claim.request.cpu_milli if claim is not None else 0

    def learn(
        self, step_number: int, uses: Mapping[Any, Use], allocatable: Resources, overload_fraction: float | None = None
    ) -> None:
        """Take what the tasks used in a step; see PeakEstimator.learn."""
        seen = [(key, claim, uses[key]) for key, claim in self._claims.items() if key in uses]
        samples = [
            Sample(key, claim.relatives, requested_cores, min(requested_cores, use.cores))
            for key, claim, use in seen
            if not claim.guaranteed and (requested_cores := claim.request.cpu_milli / 1000)
        ]
        self.cpu.learn(
            step_number, samples, (allocatable.cpu_milli - self._total.guaranteed_milli) / 1000, overload_fraction
        )
        self.peak_cores = {key: max(use.cores, self.peak_cores.get(key, 0.0) * PEAK_DECAY) for key, _, use in seen}
        taken = sum(use.memory_bytes for _, _, use in seen)
        self.memory.learn(
            [(key, claim.relatives, use.memory_bytes, claim.request.memory_bytes) for key, claim, use in seen],
            overloaded=taken > allocatable.memory_bytes,
        )
        self._recompute()

    # --- what may be promised

    def peak(self) -> Resources:
        """Return what all tasks here will want together at worst."""
        shared = self.cpu.peak_of(Load(*self._total[:3]))
        memory = self._total.memory_bytes + SAFETY_SIGMAS * sqrt(self._total.memory_variance)
        return Resources(self._total.guaranteed_milli + round(shared * 1000), round(memory))

    def outlook(self, pressure: tuple[int, ...] = ()) -> Outlook:
        confidence = min(1000, round(self.cpu.days_known * 1000))
        is_learning = self.policy.cpu_permille is None, self.policy.memory_permille is None
        return Outlook(self.peak(), confidence, *is_learning, pressure)

    def permitted(self, allocatable: Resources, committed: Resources) -> Resources:
        peak = self.peak() if self.is_learning else Resources()
        return Resources(
            self._permitted_cpu(allocatable.cpu_milli, committed.cpu_milli, peak.cpu_milli),
            self._permitted_memory(allocatable.memory_bytes, committed.memory_bytes, peak.memory_bytes),
            allocatable.extra,
        )

    def permille(self, allocatable: Resources, committed: Resources) -> tuple[int, int]:
        """Return the same as ratios for CPU and memory, as reports carry it."""
        policy, permitted = self.policy, self.permitted(allocatable, committed)
        cpu, memory = policy.cpu_permille, policy.memory_permille
        if cpu is None:
            cpu = max(1, permitted.cpu_milli * 1000 // max(1, allocatable.cpu_milli))
        if memory is None:
            memory = max(1, permitted.memory_bytes * 1000 // max(1, allocatable.memory_bytes))
        return cpu, memory

    def freed_by(self, amount: Resources, committed: Resources) -> Resources:
        """Return how much more may be promised once tasks that asked for `amount` are gone."""
        if not self.is_learning:
            return amount
        peak, policy = self.peak(), self.policy
        cpu, memory = amount.cpu_milli, amount.memory_bytes
        if policy.cpu_permille is None and committed.cpu_milli > 0:
            cpu = cpu * min(peak.cpu_milli, committed.cpu_milli) // committed.cpu_milli
        if policy.memory_permille is None and committed.memory_bytes > 0:
            memory = memory * min(peak.memory_bytes, committed.memory_bytes) // committed.memory_bytes
        return Resources(cpu, memory, amount.extra)

    # --- inside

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
        cpu_milli, memory_bytes, max_bytes = claim.request.cpu_milli, claim.request.memory_bytes, claim.max_bytes
        if claim.guaranteed:
            return _Prediction(
                guaranteed_milli=cpu_milli, memory_bytes=memory_bytes, entitled_bytes=claim.entitled_bytes
            )
        load = self.cpu.load(key, claim.relatives, cpu_milli / 1000)
        if not max_bytes:
            return _Prediction(*load)
        memory = self.memory.predict(key, claim.relatives, memory_bytes, max_bytes)
        return _Prediction(*load, 0, memory.peak, memory.variance, claim.entitled_bytes)

    def _recompute(self) -> None:
        self._parts = {key: self._predict(key, claim) for key, claim in self._claims.items()}
        self._total = _Prediction(*map(sum, zip(*self._parts.values(), strict=True)))
