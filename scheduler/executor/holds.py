"""Keep capacity on this node free for the highest-ranked pending jobs, as directed by the queue leader."""

from collections import OrderedDict
from dataclasses import dataclass
from math import inf

import msgspec

from scheduler.model.config import SchedulerConfig
from scheduler.model.messages import SLACK_S, HoldCapacity
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.fit import fits, free_beside


@dataclass(slots=True)
class _Hold:
    """A hold on this node."""

    hold: HoldCapacity
    shadow_s: float
    until_s: float
    started_attempt: int = 0
    """The newest attempt of the job that has received capacity here."""


class NodeHolds:
    """The holds on one node. Each job has at most one: the latest from the newest queue leader.

    A released hold stays as a tombstone for its time to live, so that a delayed older message cannot revive it. Many
    holds are released each second while ranks change, so tombstones are stored separately and are scanned only when
    they expire.
    """

    def __init__(self, config: SchedulerConfig) -> None:
        self._config = config
        self._holds: dict[int, _Hold] = {}
        self._tombstones: OrderedDict[int, _Hold] = OrderedDict()

    def jobs(self, now: float) -> list[int]:
        return [job for job, entry in self._holds.items() if entry.until_s > now]

    def amounts(self, now: float) -> dict[int, Resources]:
        """Return the held capacity by job."""
        return {job: self._holds[job].hold.amount for job in self.jobs(now)}

    def cpu_above(self, now: float, tier: int) -> int:
        """Return the millicores that are reserved here for waiting jobs whose preemption tier is above `tier`."""
        # A rank begins with the negated tier.
        return sum(
            entry.hold.amount.cpu_milli
            for entry in self._holds.values()
            if entry.until_s > now and entry.hold.rank and -entry.hold.rank[0] > tier
        )

    def next_expiry_s(self, now: float) -> float:
        """Return when the next capacity hold expires unless the queue leader renews it, or infinity if none does."""
        return min((entry.until_s for entry in self._holds.values() if entry.until_s > now), default=inf)

    def on_hold_capacity(self, now: float, hold: HoldCapacity) -> None:
        """Reserve or release capacity for a waiting job as the queue leader requests.

        The message is ignored if a newer one has arrived, or if the attempt that it refers to has already started here.
        """
        self._expire(now)
        existing = self._holds.get(hold.job) or self._tombstones.get(hold.job)
        if existing is not None:
            if (hold.epoch, hold.sequence) <= (existing.hold.epoch, existing.hold.sequence):
                return
            if 0 < hold.attempt <= existing.started_attempt:
                return
        started_attempt = existing.started_attempt if existing is not None else 0
        self._store(_Hold(hold, now + hold.shadow_in_s, now + self._config.hold_ttl_s, started_attempt))

    def _store(self, entry: _Hold) -> None:
        self._holds.pop(entry.hold.job, None)
        self._tombstones.pop(entry.hold.job, None)
        if entry.hold.amount == NOTHING:
            self._tombstones[entry.hold.job] = entry
        else:
            self._holds[entry.hold.job] = entry

    def on_new_epoch(self, now: float, epoch: int, within_s: float) -> None:
        """Make earlier queue leaders' capacity holds expire after `within_s`, unless the new leader renews them."""
        for entry in (*self._holds.values(), *self._tombstones.values()):
            if entry.hold.epoch < epoch:
                entry.until_s = min(entry.until_s, now + within_s)

    def on_started(self, job: int, attempt: int) -> None:
        """Release the capacity that was held for a waiting job, because its `attempt` has been admitted here."""
        entry = self._holds.get(job) or self._tombstones.get(job)
        if entry is not None:
            entry.started_attempt = max(entry.started_attempt, attempt)
            entry.hold = msgspec.structs.replace(entry.hold, amount=NOTHING)
            self._store(entry)

    def on_home_unreachable(self, node: str) -> None:
        """Release the capacity that is held for the jobs of an unreachable home node, because they cannot start."""
        for holds in (self._holds, self._tombstones):
            for job in [job for job, entry in holds.items() if entry.hold.owner == node]:
                del holds[job]

    def blocking_hold(
        self,
        now: float,
        requester: str,
        job: int,
        rank: tuple[float, ...],
        leader_position: tuple[int, int],
        estimate_s: float,
        need: Resources,
        free: Resources,
    ) -> HoldCapacity | None:
        """Return a capacity hold that prevents a task that needs `need` from starting in `free` now, or None.

        A hold reserves capacity for a waiting job. Its shadow time is that job's expected start.

        These holds are ignored:

        - Holds for the same job, or for jobs that do not outrank it.
        - Holds of the requesting home node, so that a lost withdrawal cannot starve that node.
        - Holds whose shadow time is after the task's estimated end (backfill).
        - Holds that the queue leader issued before this placement, whose (epoch, directive ID) is `leader_position`.
          The leader has accounted for them, and the message that releases them may be delayed.
        """
        self._expire(now)
        end_s = now + estimate_s
        epoch, directive_id = leader_position
        for entry in self._holds.values():
            hold = entry.hold
            if hold.job == job or hold.owner == requester or end_s <= entry.shadow_s + SLACK_S:
                continue
            if rank and rank <= hold.rank:
                continue
            if epoch == hold.epoch and directive_id > hold.sequence:
                continue
            free = free_beside(hold.amount, free)
            if not fits(need, free):
                return hold
        return None

    def _expire(self, now: float) -> None:
        for job in [job for job, entry in self._holds.items() if entry.until_s <= now]:
            del self._holds[job]
        while self._tombstones:  # the oldest is first, or nearly so
            job = next(iter(self._tombstones))
            if self._tombstones[job].until_s > now:
                return
            del self._tombstones[job]
