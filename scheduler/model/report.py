"""A node's report: its capacity, what is free, and when more will be."""

from __future__ import annotations

from typing import Annotated

import msgspec

from scheduler.model.resources import Resources


class ExpectedRelease(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """So much is expected to come free at that time, on the node's own clock, by the estimates."""

    at_ms: int
    amount: Resources


class PreemptibleCapacity(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What would be free on a node if all its tasks of this tier and lower ones were preempted."""

    tier: int
    free: Resources


class Outlook(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a node expects of its tasks: the most that they will want together, and how sure it is of that.

    `learns_cpu`, `learns_memory`: it permits as much as that leaves, and not by a fixed ratio. `pressure`: of the last
    ten seconds, in how many per cent something waited for CPU, memory and disk; empty where the kernel does not say.
    """

    peak: Resources
    confidence_permille: int = 0
    learns_cpu: bool = False
    learns_memory: bool = False
    pressure: tuple[int, ...] = ()


TagsText = Annotated[str, msgspec.Meta(max_length=512)]
FAULT_CHARS_MAX = 160
REASON_CHARS_MAX = 100
NO_REASON = ("", "", 0)
"""Of an open node. Only this very value is left out of what is gossiped."""
FaultText = Annotated[str, msgspec.Meta(max_length=FAULT_CHARS_MAX)]


class Report(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """What a node says of itself. Newer means a higher (boot_epoch, sequence), by whatever way it came.

    Ratios are in permille of allocatable: 1500 permits committing one and a half times what is there. `ends` tells, in
    order of time, when what is committed comes free; what never ends by itself is not in it. `clock_ms` is the node's
    own clock when it said so, or says it again. `runs`: tags of what it runs, as far as there is room
    (placement/affinity.py). `tiers`: what could give way to jobs of a higher one, lowest first; empty while none may.
    `trouble`: what the node can't do just now, for people; if it can't do anything, it is not `accepting` either.
    `unix_s`: its wall clock when it said so, 0 if it does not tell. `clock_off_s`: how far that is from most others',
    if they refuse its calls for it; then it can't lead the queue.
    `orphans`: how many tasks run here whose home began anew without knowing them, by home. `outlook`: what it expects
    of its tasks; None: it did not say. `closed_for`: why an operator has it take nothing new, who that was and when.
    """

    node: str
    number: int
    boot_epoch: int
    sequence: int
    capacity: Resources
    allocatable: Resources
    committed: Resources = Resources()
    used: Resources = Resources()
    cpu_ratio_permille: int = 1000
    memory_ratio_permille: int = 1000
    containers: int = 0
    accepting: bool = True
    labels: tuple[tuple[str, str], ...] = ()
    ends: tuple[ExpectedRelease, ...] = ()
    clock_ms: int = 0
    draining: bool = False
    runs: TagsText = ""
    tiers: tuple[PreemptibleCapacity, ...] = ()
    trouble: FaultText = ""
    unix_s: int = 0
    clock_off_s: int = 0
    orphans: tuple[tuple[str, int], ...] = ()
    outlook: Outlook | None = None
    closed_for: tuple[str, str, int] = NO_REASON

    @property
    def permitted(self) -> Resources:
        """The most that may be committed: allocatable times the permitted ratio; extras are never overcommitted."""
        return Resources(
            self.allocatable.cpu_milli * self.cpu_ratio_permille // 1000,
            self.allocatable.memory_bytes * self.memory_ratio_permille // 1000,
            self.allocatable.extra,
        )

    @property
    def largest(self) -> Resources:
        """The most that it could take, were it empty. What is learnt to be permitted comes of the tasks that run."""
        if self.outlook is None or not (self.outlook.learns_cpu or self.outlook.learns_memory):
            return self.permitted
        permitted, allocatable = self.permitted, self.allocatable
        return Resources(
            allocatable.cpu_milli if self.outlook.learns_cpu else permitted.cpu_milli,
            allocatable.memory_bytes if self.outlook.learns_memory else permitted.memory_bytes,
            allocatable.extra,
        )

    @property
    def free(self) -> Resources:
        return self.permitted - self.committed
