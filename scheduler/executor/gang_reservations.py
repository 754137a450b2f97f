"""Reserve capacity for gang members while their home node waits for the rest of the gang.

A reservation is short-lived and exists only in memory. Nothing runs in it. The home node converts it into an
allocation, releases it, or lets it expire. A release names the attempt, so a late message about an older attempt has no
effect.
"""

from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.config import GANG_RESERVE_FACTOR_MAX, expected_run_s
from scheduler.model.gpu_table import GpuChoice
from scheduler.model.messages import Admit
from scheduler.model.task import AllocationId
from scheduler.overcommit.node import claim_of


class _Reservation(NamedTuple):
    home: str
    id: AllocationId


class GangReservations(NodePart):
    """The gang reservations of one node. Each task has at most one, for its newest attempt."""

    def __init__(self, node: NodeShared) -> None:
        super().__init__(node)
        self._reservations: dict[tuple[int, int], _Reservation] = {}
        self._timers.handle(gang_reservation=self.on_expired)

    def reserve(self, fx: Effects, home: str, id_: AllocationId, request: Admit, gpus: GpuChoice) -> None:
        """Reserve capacity for one task of a gang, or extend its reservation.

        The caller must first release the reservation of any older attempt.
        """
        key = (id_.job, id_.index)
        if key not in self._reservations:
            self._reservations[key] = _Reservation(home, id_)
            end_s = fx.now + expected_run_s(request.spec, self._config)
            self._capacity.reserve(("gang_reservation", id_), claim_of(request.owner, request.spec), end_s, gpus=gpus)
        self._timers.set(("gang_reservation", id_), fx.now + self.duration_s(request))

    def duration_s(self, request: Admit) -> float:
        """Return how long this node grants a requested reservation."""
        factor = 1.0 if request.spec.gang is None else request.spec.gang.reservation_factor
        return min(request.reserve_s, factor * GANG_RESERVE_FACTOR_MAX * self._config.reserve_s)

    def is_reserved(self, home: str, id_: AllocationId) -> bool:
        """Return whether capacity is reserved for exactly this attempt and home node."""
        return self._reservations.get((id_.job, id_.index)) == _Reservation(home, id_)

    def drop_older(self, home: str, id_: AllocationId) -> None:
        """Release the reservation of an attempt that `id_` supersedes."""
        reservation = self._reservations.get((id_.job, id_.index))
        if reservation is not None and reservation.home == home and reservation.id.attempt < id_.attempt:
            self.release(home, reservation.id)

    def release(self, home: str, id_: AllocationId) -> bool:
        """Release the reservation of exactly this attempt, and return whether there was one."""
        if not self.is_reserved(home, id_):
            return False
        del self._reservations[(id_.job, id_.index)]
        self._timers.cancel(("gang_reservation", id_))
        self._capacity.release(("gang_reservation", id_))
        return True

    def on_expired(self, fx: Effects, id_: AllocationId) -> None:
        """Release a reservation that the home node did not use in time."""
        reservation = self._reservations.get((id_.job, id_.index))
        if reservation is not None and reservation.id == id_:
            self.release(reservation.home, id_)
            self._reporter.push()
