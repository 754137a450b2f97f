"""Grant leases for `single` jobs, so that at most one attempt of a task runs at any time, even during a network
partition.

A node's request carries a timestamp from the node's own clock, and the lease lasts `lease_s` from that timestamp. The
home records the time of the grant on its own clock. The home therefore always considers a lease expired later than the
node does, regardless of message delays and without comparing clocks (Gray and Cheriton 1989).

A container starts only with a lease. Its supervisor stops it when the lease expires, even if the agent is down. The
home creates no new attempt until the last lease must have expired. It adds allowances for clock drift, for the
container's stop grace period and for the kill.

Leases are not durable. After a restart, the home assumes that all leases were just granted, and the nodes request them
again. If another node can take over the home (with etcd), the home grants leases only while its ownership is certain.
The successor counts from the takeover, as after a restart.
"""

from collections.abc import Callable, Iterable
from math import inf

from scheduler.core.effects import Effects
from scheduler.model.messages import LeaseGrant, LeaseRequest
from scheduler.model.task import AllocationId
from scheduler.model.write_lease import CLOCK_DRIFT_FACTOR, ENFORCEMENT_S
from scheduler.settings.shared import Component, Shared


class LeaseGranter(Component):
    """The home's side of the lease protocol. It tracks each attempt's latest grant and the revoked attempts."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._granted: dict[AllocationId, float] = {}
        self._revoked: dict[AllocationId, None] = {}
        self.home_until_s = inf
        """The time from which another node may have taken over this home. No lease is granted after it."""

    def hold_home_until(self, until_s: float) -> None:
        """Set the time until which this node may grant leases. After that time, another node may take over its jobs."""
        self.home_until_s = until_s

    def assume_granted(self, now: float, id_: AllocationId) -> None:
        """Assume that an attempt's lease was just granted. Call this after a restart."""
        self._granted[id_] = now

    def on_lease_request(
        self, fx: Effects, node: str, request: LeaseRequest, is_current: Callable[[AllocationId], bool]
    ) -> None:
        """Grant the requested leases to the attempts that are current and whose lease was not revoked.

        Nothing is granted once a failover node may have taken over this node's jobs.
        """
        if fx.now >= self.home_until_s:
            return
        granted = tuple(id_ for id_ in request.ids if is_current(id_) and id_ not in self._revoked)
        for id_ in granted:
            self._granted[id_] = fx.now
        if granted:
            fx.send(node, LeaseGrant(granted, request.boot_epoch, request.clock_s, self._config.lease_s))

    def revoke(self, now: float, id_: AllocationId, stop_grace_s: float) -> bool:
        """Stop renewing the lease of an attempt on a failed node, and return whether the attempt may still be running.

        If it may, the "lease_expiry" timer fires once it has certainly stopped.
        """
        expiry_s = self.expired_at_s(id_, stop_grace_s)
        if now >= expiry_s:
            return False
        self._revoked[id_] = None
        self._timers.set(("lease_expiry", id_), expiry_s)
        return True

    def reinstate(self, ids: Iterable[AllocationId]) -> None:
        """Undo the revocation of attempts whose node returned before they were replaced."""
        for id_ in ids:
            self._revoked.pop(id_, None)
            self._timers.cancel(("lease_expiry", id_))

    def expired_at_s(self, id_: AllocationId, stop_grace_s: float) -> float:
        """Return the local time by which an attempt has certainly stopped, or -inf if it never had a lease."""
        granted_s = self._granted.get(id_)
        if granted_s is None:
            return float("-inf")
        return self.all_expired_at_s(granted_s, stop_grace_s)

    def all_expired_at_s(self, granted_s: float, stop_grace_s: float) -> float:
        """Return the time by which any attempt with a lease granted at or before `granted_s` has certainly stopped."""
        return granted_s + self._config.lease_s * CLOCK_DRIFT_FACTOR + stop_grace_s + ENFORCEMENT_S

    def attempt_ended(self, id_: AllocationId) -> None:
        self._granted.pop(id_, None)
        self.reinstate((id_,))
