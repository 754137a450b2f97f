"""Run tasks of jobs marked `single` only while this node holds a lease for them."""

from scheduler.core.effects import Effects
from scheduler.model.actions import RenewLease, StartContainer
from scheduler.model.messages import BATCH_MAX, LeaseGrant, LeaseRequest
from scheduler.model.task import Allocation, AllocationId
from scheduler.settings.shared import Component, Shared

RENEWALS = 4
"""The number of renewal requests within the duration of one lease."""
FIRST_LEASE_S = 10.0
"""The minimum time that an allocation waits for its first lease."""


class LeaseHolder(Component):
    """Acquires and renews the leases of one node, and starts each task when its first lease arrives."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._allocations: dict[AllocationId, Allocation] = {}
        self._since: dict[AllocationId, float] = {}
        self._until: dict[AllocationId, float] = {}

    def acquire(self, fx: Effects, allocation: Allocation) -> None:
        """Request a lease for an admitted or restored allocation. The task starts when the lease is granted."""
        self._allocations[allocation.id] = allocation
        self._since[allocation.id] = fx.now
        self._request(fx, allocation.home, [allocation.id])
        self._timers.set_if_unset(("lease_requests", None), fx.now + self._renewal_interval_s)

    def release(self, id_: AllocationId) -> None:
        """Stop requesting leases for an allocation that has finished or must no longer start."""
        for table in (self._allocations, self._since, self._until):
            table.pop(id_, None)

    def on_lease_grant(self, fx: Effects, home: str, lease: LeaseGrant) -> None:
        """Start containers, or extend how long they may run, under a lease that their home node has granted.

        The lease counts from the time of the request. A grant that was requested before this boot is ignored, because
        its clock reading is no longer valid.
        """
        if lease.boot_epoch != self._boot_epoch:
            return
        until_s = lease.clock_s + lease.lease_s
        for id_ in lease.ids:
            allocation = self._allocations.get(id_)
            if allocation is None or allocation.home != home or until_s <= max(fx.now, self._until.get(id_, 0.0)):
                continue
            if id_ in self._until:
                fx.act(RenewLease(id_, until_s))
            else:
                fx.act(StartContainer(allocation, until_s))
            self._until[id_] = until_s

    def on_timer(self, fx: Effects) -> list[AllocationId]:
        """Request all leases again, and return the allocations whose first lease has timed out.

        The caller fails those allocations, because other tasks need the capacity.
        """
        homes: dict[str, list[AllocationId]] = {}
        for id_, allocation in self._allocations.items():
            homes.setdefault(allocation.home, []).append(id_)
        for home, ids in homes.items():
            self._request(fx, home, ids)
        if homes:
            self._timers.set(("lease_requests", None), fx.now + self._renewal_interval_s)
        timeout_s = max(self._config.lease_s, FIRST_LEASE_S)
        return [id_ for id_, since_s in self._since.items() if id_ not in self._until and fx.now > since_s + timeout_s]

    def on_up(self, fx: Effects, home: str) -> None:
        """Repeat the lease requests to a home node that is reachable again."""
        self._request(fx, home, [id_ for id_, allocation in self._allocations.items() if allocation.home == home])

    @property
    def _renewal_interval_s(self) -> float:
        return self._config.lease_s / RENEWALS

    def _request(self, fx: Effects, home: str, ids: list[AllocationId]) -> None:
        if not self._view.alive(home):
            return
        for start in range(0, len(ids), BATCH_MAX):
            fx.send(home, LeaseRequest(tuple(ids[start : start + BATCH_MAX]), self._boot_epoch, fx.now))
