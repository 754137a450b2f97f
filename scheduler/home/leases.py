"""Grants leases for jobs marked `single`: at most one attempt of a task runs at any moment, also in a partition.

The node's request has the time of its own clock, and the home grants `lease_s` seconds from that time. The home also
notes on its own clock when it granted. So the home always counts a lease as ended later than the node does, however
late a message is, without comparing clocks (Gray and Cheriton 1989).

A container only starts under a lease, and its supervisor stops it when the lease ends, with or without an agent. The
home makes no new attempt until the last lease must have ended. To the lease's length it adds the difference in pace
between clocks, the container's stop grace, and a margin for the kill.

Nothing here is durable. After a restart the home assumes that leases were granted just now, and nodes ask anew. If
another node may take over the home's record (etcd), the home only grants while it surely holds the record. The new
holder counts from the takeover, as after a restart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from scheduler.core.effects import Effects
from scheduler.model.messages import LeaseGrant, LeaseRequest
from scheduler.model.task import AllocationId
from scheduler.settings.shared import Component, Shared

CLOCK_DRIFT_FACTOR = 1.02
"""Two monotonic clocks differ in pace by far less; crystals are good to a ten-thousandth."""
KILL_MARGIN_S = 2.0


class LeaseGranter(Component):
    """The home's side: what it granted last, and what it grants no more."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._granted: dict[AllocationId, float] = {}
        self._revoked: dict[AllocationId, None] = {}
        self.home_until_s = inf
        """From this moment on another node may be this home, so nothing is granted."""

    def hold_home_until(self, until_s: float) -> None:
        """Grant nothing after that moment, when another node may be the home."""
        self.home_until_s = until_s

    def assume_granted(self, now: float, id_: AllocationId) -> None:
        """After a restart: a lease may have been granted until just now."""
        self._granted[id_] = now

    def on_lease_request(
        self, fx: Effects, node: str, request: LeaseRequest, is_current: Callable[[AllocationId], bool]
    ) -> None:
        """Grant what is asked for attempts that count and are not given up, while this is surely their home."""
        if fx.now >= self.home_until_s:
            return
        granted = tuple(id_ for id_ in request.ids if is_current(id_) and id_ not in self._revoked)
        for id_ in granted:
            self._granted[id_] = fx.now
        if granted:
            fx.send(node, LeaseGrant(granted, request.boot_epoch, request.clock_s, self._config.lease_s))

    def revoke(self, now: float, id_: AllocationId, stop_grace_s: float) -> bool:
        """Its node is given up: grant no more; return whether it may still run; the timer
        "lease_expiry" fires when not."""
        expiry_s = self.expired_at_s(id_, stop_grace_s)
        if now >= expiry_s:
            return False
        self._revoked[id_] = None
        self._timers.set(("lease_expiry", id_), expiry_s)
        return True

    def reinstate(self, ids: Iterable[AllocationId]) -> None:
        """The node is back before any harm was done."""
        for id_ in ids:
            self._revoked.pop(id_, None)
            self._timers.cancel(("lease_expiry", id_))

    def expired_at_s(self, id_: AllocationId, stop_grace_s: float) -> float:
        """Return when, on this home's clock, it has surely ended; long ago if it was never granted anything."""
        granted_s = self._granted.get(id_)
        return self.all_expired_at_s(granted_s, stop_grace_s) if granted_s is not None else float("-inf")

    def all_expired_at_s(self, granted_s: float, stop_grace_s: float) -> float:
        """Return when whatever runs by a lease granted at that moment, or before, has surely ended."""
        return granted_s + self._config.lease_s * CLOCK_DRIFT_FACTOR + stop_grace_s + KILL_MARGIN_S

    def attempt_ended(self, id_: AllocationId) -> None:
        self._granted.pop(id_, None)
        self.reinstate((id_,))
