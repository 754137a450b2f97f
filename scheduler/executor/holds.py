"""Keeps capacity of this node free for the best-ranked waiting jobs, as the queue leader orders."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from math import inf

import msgspec

from scheduler.model.config import SchedulerConfig
from scheduler.model.messages import SLACK_S, HoldCapacity
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.fit import fits


@dataclass(slots=True)
class _Hold:
    """A hold on this node. `started`: the newest attempt of its job that has capacity here."""

    hold: HoldCapacity
    shadow_s: float
    until_s: float
    started_attempt: int = 0


class NodeHolds:
    """The holds on one node: one for each job, the newest of the newest leader.

    An ended hold is kept for its time to live, so that a late older message can't renew it. While ranks change, many
    holds end each second, so ended ones are kept apart and only looked at when their time is up.
    """

    def __init__(self, config: SchedulerConfig) -> None:
        self._config = config
        self._holds: dict[int, _Hold] = {}
        self._tombstones: OrderedDict[int, _Hold] = OrderedDict()

    def jobs(self, now: float) -> list[int]:
        return [job for job, entry in self._holds.items() if entry.until_s > now]

    def cpu_above(self, now: float, tier: int) -> int:
        """Return how much CPU is held for jobs of higher tiers than this."""
        return sum(
            entry.hold.amount.cpu_milli
            for entry in self._holds.values()
            if entry.until_s > now and entry.hold.rank and -entry.hold.rank[0] > tier
        )

    def next_expiry_s(self, now: float) -> float:
        """Return when the next hold ends, unless it is renewed; infinity: there is none."""
        return min((entry.until_s for entry in self._holds.values() if entry.until_s > now), default=inf)

    def on_hold_capacity(self, now: float, hold: HoldCapacity) -> None:
        """Hold what a leader orders, unless a newer order came before it."""
        self._expire(now)
        existing = self._holds.get(hold.job) or self._tombstones.get(hold.job)
        if existing is not None:
            if (hold.epoch, hold.sequence) <= (existing.hold.epoch, existing.hold.sequence):
                return
            if 0 < hold.attempt <= existing.started_attempt:
                return
        on_started = existing.started_attempt if existing is not None else 0
        self._store(_Hold(hold, now + hold.shadow_in_s, now + self._config.hold_ttl_s, on_started))

    def _store(self, entry: _Hold) -> None:
        self._holds.pop(entry.hold.job, None)
        self._tombstones.pop(entry.hold.job, None)
        (self._holds if entry.hold.amount != NOTHING else self._tombstones)[entry.hold.job] = entry

    def on_new_epoch(self, now: float, epoch: int, within_s: float) -> None:
        """A new leader has begun: what it does not renew within that time ends."""
        for entry in (*self._holds.values(), *self._tombstones.values()):
            if entry.hold.epoch < epoch:
                entry.until_s = min(entry.until_s, now + within_s)

    def on_started(self, job: int, attempt: int) -> None:
        """This attempt of the job has its capacity here: nothing more is held for it."""
        entry = self._holds.get(job) or self._tombstones.get(job)
        if entry is not None:
            entry.started_attempt = max(entry.started_attempt, attempt)
            entry.hold = msgspec.structs.replace(entry.hold, amount=NOTHING)
            self._store(entry)

    def on_home_unreachable(self, node: str) -> None:
        """A home is out of reach: its jobs can't start."""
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
        """Return a hold that keeps `need` from starting in `free` now, or None.

        Those of a worse rank bind nobody; neither do the asker's own (a lost withdrawal must not starve it), nor those
        before whose shadow time the job is over by its estimate, nor those that the leader knew of when it gave the
        order (epoch, go): the message that they are over may be late.
        """
        self._expire(now)
        end_s = now + estimate_s
        for entry in self._holds.values():
            hold = entry.hold
            if hold.job == job or hold.owner == requester or end_s <= entry.shadow_s + SLACK_S:
                continue
            if rank and rank <= hold.rank:
                continue
            if leader_position[0] == hold.epoch and leader_position[1] > hold.sequence:
                continue
            free = free - hold.amount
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
