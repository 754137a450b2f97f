"""Keeps this node's memory from running out, so that nobody is killed for what others take.

Only tasks that may exceed their request can take memory from others. While such a task runs, it is held to what it has
plus a share of what is free, and one share is always left over. So whatever these tasks do together, each meets its own
bound before the node's memory ends, and only that task is killed. The kernel keeps the bounds, also while no agent
runs. Sites have one share together, all of which each may take: they are many, seldom grow at once, and a page takes
its memory sooner than anybody could look. If they do grow at once, the kernel ends who is furthest above his request.

Sleeping sites leave first. When little memory is left without them, no task may grow beyond its request. When nearly
nothing is left, one has to leave, which `relief.py` chooses. If none took too much, a batch task of the lowest tier is
frozen first. Each step is an event.

The agent measures memory often while `guarded` names any tasks. Does not know control groups.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.freezing import PreemptionFreezer
from scheduler.executor.part import EndTask, NodePart, NodeShared, burden_of, cost_of, tell_of
from scheduler.executor.sleeping_sites import SleepingSites
from scheduler.model.actions import CapMemory
from scheduler.model.events import MemoryMeasured
from scheduler.model.job import JobSpec
from scheduler.model.notice import NoticeKind, phrase
from scheduler.model.resources import format_amount
from scheduler.model.site import is_container
from scheduler.model.task import AllocationId, Result
from scheduler.overcommit.relief import choose_victim

LITTLE, NOTHING = 0.1, 0.03
"""Shares of the allocatable memory: with less free than the first no task may grow beyond its request, with less than
the second one has to leave.
"""
STALLED, STUCK = 0.2, 0.5
"""Shares of the time in which everything waited for memory: as bad as having little, or nothing."""
SAME, PART = 16, 4
"""Smaller changes of a bound are left out: below 1/SAME of it while no task may grow, otherwise below 1/PART of the
room that it leaves its task."""
UNKNOWN = -1
"""A bound that a former agent may have set."""
SITES = "sites"
"""Stands for all of them where free memory is shared out."""
GREEDY_GRACE_S, USUAL_GRACE_S = 0.0, 2.0
FROZEN_S = 30.0
"""How long a task is frozen at most, so that others can leave meanwhile."""


class MemoryGuard(NodePart):
    def __init__(
        self, node: NodeShared, freezer: PreemptionFreezer, end: EndTask, sleeping_sites: SleepingSites
    ) -> None:
        super().__init__(node)
        self._sleeping_sites = sleeping_sites
        self._freezer = freezer
        self._end = end
        self._free_bytes: int | None = None
        self._caps: dict[AllocationId, tuple[int, bool]] = {}
        """By running task that may exceed its request: how much it may have (0: its limit), and whether it is killed
        for more."""
        self._sizes: dict[AllocationId, int] = {}
        self._sites: set[AllocationId] = set()
        self._squeezed: set[AllocationId] = set()
        self._has_frozen = False
        self._short = False

    # --- what others ask

    @property
    def short(self) -> bool:
        """Whether no task may grow beyond its request. When no task is left that could, memory is no longer watched."""
        return self._short and (
            self._promised_twice
            or any(each.running and _may_exceed(each.allocation.spec) for each in self._allocations.values())
        )

    def guarded(self) -> list[AllocationId]:
        """Return the tasks that could take others' memory: those allowed more than their request, or all on an
        overcommitted node, but for sleeping sites, which take nothing; else one of these, if there is any."""
        everybody = self._promised_twice
        guarded = [
            id_
            for id_, each in self._running()
            if (everybody or _may_exceed(each.allocation.spec)) and id_ not in self._sleeping_sites
        ]
        return guarded or self._sleeping_sites.longest()

    def judged(self, local: LocalAllocation, result: Result) -> Result:
        """Return a task's result, marked if it was killed because the node ran short of memory."""
        id_ = local.allocation.id
        cap, _ = self._caps.get(id_, (0, False))
        if local.sent_away and local.unhealthy:
            return replace(result, oom_killed=True)
        if local.sent_away:
            # Without an exit code homes of the first release start it again, too.
            return replace(result, unfit=True, error=local.sent_away, exit_code=None, signal=None)
        if result.oom_killed and cap > 0:
            had, asked = _amounts(cap, local.allocation.spec.request.memory_bytes)
            return replace(
                result,
                unhealthy=f"out of memory: {self._me} had only {had} available for the task, which requested {asked}",
            )
        return result

    # --- what happens

    def restored(self, local: LocalAllocation) -> None:
        """A former agent may have held it to something."""
        if _may_exceed(local.allocation.spec):
            self._caps[local.allocation.id] = UNKNOWN, False

    def started(self, fx: Effects, local: LocalAllocation) -> None:
        """It runs: from its first moment it has no more than its share of what is left. The next look sees to others'.

        What was set up for others may still hold it to what these might have.
        """
        id_, spec = local.allocation.id, local.allocation.spec
        if _may_exceed(spec):
            self._caps.setdefault(id_, (UNKNOWN if spec.shares_containers else 0, False))
            if is_container(spec):
                self._sites.add(id_)
            takers = len(self._caps) - max(0, len(self._sites) - 1)
            share = 0 if self._short else self._free // (takers + 1)
            self._cap(fx, id_, max(spec.request.memory_bytes, self._sizes.get(id_, 0)), share)

    def updated(self, fx: Effects, local: LocalAllocation) -> None:
        """Its limits were changed, or could not be: its present bound is not known."""
        id_ = local.allocation.id
        held_bytes, _ = self._caps.pop(id_, (0, False))
        self._sites.discard(id_)
        if _may_exceed(local.allocation.spec):
            self.restored(local)
            self.started(fx, local)
        elif held_bytes:
            fx.act(CapMemory(id_, 0, firm=False))

    def allocation_ended(self, id_: AllocationId) -> None:
        self._caps.pop(id_, None)
        self._sizes.pop(id_, None)
        self._sites.discard(id_)
        self._squeezed.discard(id_)

    def on_measured(self, fx: Effects, event: MemoryMeasured) -> None:
        has, free = self._capacity.allocatable.memory_bytes, event.free_bytes
        little, sleepers = free < LITTLE * has or event.stalled > STALLED, bool(self._sleeping_sites.longest())
        self._free_bytes, self._short = free, little and not sleepers
        self._has_frozen = self._has_frozen and self._short
        used = {id_: size for id_, size in event.tasks if id_ in self._allocations and self._allocations[id_].live}
        wild = {id_: size for id_, size in used.items() if _may_exceed(self._allocations[id_].allocation.spec)}
        for id_, share in self._shares(wild).items():
            asked = self._allocations[id_].allocation.spec.request.memory_bytes
            self._cap(fx, id_, max(wild[id_], asked), share)
            self._tell_squeezed(fx, id_, wild[id_] - asked)
        if sleepers:
            self._sleeping_sites.make_room(fx, event, urgent=little)
        elif free < NOTHING * has or event.stalled > STUCK:
            self._relieve(fx, used)

    # --- inside

    @property
    def _promised_twice(self) -> bool:
        return self._capacity.committed.memory_bytes > self._capacity.allocatable.memory_bytes

    def _running(self) -> Iterator[tuple[AllocationId, LocalAllocation]]:
        return ((id_, each) for id_, each in self._allocations.items() if each.running and each.live)

    @property
    def _free(self) -> int:
        """The free memory. Before the first look: what is not promised to any task."""
        if self._free_bytes is not None:
            return self._free_bytes
        return max(0, self._capacity.allocatable.memory_bytes - self._capacity.committed.memory_bytes)

    def _shares(self, wild: Mapping[AllocationId, int]) -> dict[AllocationId, int]:
        """Return by how much each task may grow until the next look, so that one such share stays free.

        The shares are equal, except that tasks which have just grown get more: a single one gets about half of
        everything.
        """
        takers: dict[AllocationId, Hashable] = {id_: SITES if id_ in self._sites else id_ for id_ in wild}
        grown: Counter[Hashable] = Counter()
        for id_, size in wild.items():
            grown[takers[id_]] += max(0, size - self._sizes.get(id_, size))
        self._sizes |= wild
        lent = 0 if self._short else self._free * len(grown) // (len(grown) + 1)
        parts = {taker: lent + 1 + len(grown) ** 2 * size for taker, size in grown.items()}
        whole = sum(parts.values())
        return {id_: lent * parts[taker] // whole for id_, taker in takers.items()}

    def _cap(self, fx: Effects, id_: AllocationId, least_bytes: int, share_bytes: int) -> None:
        """Bound a task's memory, unless that is above its limit. Small changes are left out."""
        size_bytes = least_bytes + share_bytes
        if size_bytes >= _most_bytes(self._allocations[id_].allocation.spec):
            size_bytes = 0
        old, was_firm = self._caps.get(id_, (0, False))
        near = old // SAME if self._short else share_bytes // PART
        alike = bool(old) == bool(size_bytes) and abs(old - size_bytes) <= near
        if old == UNKNOWN or not alike or (size_bytes and self._short != was_firm):
            self._caps[id_] = size_bytes, self._short
            fx.act(CapMemory(id_, size_bytes, self._short))

    def _tell_squeezed(self, fx: Effects, id_: AllocationId, excess_bytes: int) -> None:
        squeezed = self._short and excess_bytes > 0
        if squeezed and id_ not in self._squeezed:
            self._squeezed.add(id_)
            more = format_amount("memory", excess_bytes)
            why = f"{self._me} is low on memory and the task uses {more} more than it requested, so it cannot grow"
            tell_of(fx, self._me, self._allocations[id_], NoticeKind.TASK_SQUEEZED, phrase("throttled", why))
        elif not self._short and id_ in self._squeezed:
            self._squeezed.discard(id_)
            tell_of(
                fx,
                self._me,
                self._allocations[id_],
                NoticeKind.TASK_EASED,
                phrase("no longer throttled", f"{self._me} has enough memory again"),
            )

    def _relieve(self, fx: Effects, used: Mapping[AllocationId, int]) -> None:
        """Choose a task that has to leave. One after the other, because each may be enough."""
        if any(each.sent_away and each.result is None for each in self._allocations.values()):
            return
        live = ((self._allocations[id_], size) for id_, size in used.items())
        chosen = choose_victim(
            burden_of(fx.now, local, self._job_policy, size - local.allocation.spec.request.memory_bytes)
            for local, size in live
        )
        is_fair = chosen is None or chosen.excess_bytes <= 0
        if (is_fair and (not self._promised_twice or self._freeze(fx, used))) or chosen is None:
            return
        assert isinstance(chosen.key, AllocationId)
        local = self._allocations[chosen.key]
        me = self._me
        if chosen.excess_bytes > 0:
            has, asked = _amounts(used[chosen.key], local.allocation.spec.request.memory_bytes)
            local.unhealthy = (
                f"out of memory: the task used {has} and had requested {asked} when {me} ran out of memory"
            )
            self._end(fx, local, local.unhealthy, GREEDY_GRACE_S)
        else:
            self._end(fx, local, f"{me} committed more memory than it has; {cost_of(chosen)}", USUAL_GRACE_S)

    def _freeze(self, fx: Effects, used: Mapping[AllocationId, int]) -> bool:
        """Once in each shortage, freeze the task of the lowest tier that may still grow most; return whether there was
        one.
        """
        if self._has_frozen:
            return False
        growth = {id_: self._allocations[id_].allocation.spec.request.memory_bytes - size for id_, size in used.items()}
        self._has_frozen = self._freezer.freeze_lowest(fx, growth, FROZEN_S)
        return self._has_frozen


def _amounts(*sizes_bytes: int) -> tuple[str, ...]:
    return tuple(format_amount("memory", each) for each in sizes_bytes)


def _most_bytes(spec: JobSpec) -> int:
    return spec.limit.memory_bytes or spec.request.memory_bytes


def _may_exceed(spec: JobSpec) -> bool:
    return _most_bytes(spec) > spec.request.memory_bytes
