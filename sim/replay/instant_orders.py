"""Replacements for the queue leader's messaging components, for simulations without communication delays.

Placement orders take effect immediately, and their claims represent the running jobs. Holds and pending reasons are not
sent anywhere.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.model.gpu_table import GpuTable
from scheduler.model.messages import PlaceGang, PlaceTasks
from scheduler.model.resources import WHOLE, Resources
from scheduler.placement.cluster_view import claim_key
from scheduler.queue.holds import HoldSender
from scheduler.queue.placement_directives import Directive, PlacementDirectives
from scheduler.queue.reservation import NodeReservation
from scheduler.queue.scheduling_pass import SchedulingPass
from scheduler.queue.waitlist import WaitlistEntry
from scheduler.settings.shared import Shared


class IssuedOrder(NamedTuple):
    """An issued placement order, which starts `job` on `nodes`."""

    number: int
    job: int
    nodes: tuple[str, ...]


class InstantOrders(PlacementDirectives):
    """Placement orders that take effect immediately and keep their claims until the job finishes.

    A node counts as available for whole-node jobs only while it is idle, as in real node reports.
    """

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._issued: list[IssuedOrder] = []
        self._running: dict[str, int] = {}
        self.gpu_tables: dict[str, GpuTable] = {}
        """The holders of each GPU, for the nodes that list their devices."""
        self.part_gpus: dict[int, tuple[str, ...]] = {}
        """The node and the GPU of each order for a part."""

    def issue(
        self,
        fx: Effects,
        job: int,
        units: int,
        requests: Mapping[str, Resources],
        placements: Mapping[str, int],
        estimate_s: float,
        tags: tuple[str, ...] = (),
    ) -> int:
        number = next(self.numbers)
        end_s = fx.now + estimate_s
        if self.gpu_tables:
            requests = {node: self._bind(number, node, requests[node]) for node in placements}
        self._directives[number] = Directive(job, units, requests, dict(placements), end_s)
        for node, tasks in placements.items():
            request = requests[node]
            amount = request if tasks == 1 else request * tasks
            self._view.claim(claim_key(0, number, node), node, amount, end_s, tags * tasks)
            self._running[node] = running = self._running.get(node, 0) + 1
            if running == 1:
                self._view.claim(node, node, WHOLE)
        return number

    def _bind(self, number: int, node: str, request: Resources) -> Resources:
        """Choose the GPUs as the node would, and return the request with them."""
        table = self.gpu_tables.get(node)
        if table is None:
            return request
        choice = table.choose(request)
        assert choice is not None
        table.add(number, request, choice)
        if choice.part_bytes:
            self.part_gpus[number] = node, *choice.gpus
        return table.bound(number, request)

    def send(self, number: int, home: str, message: PlaceTasks | PlaceGang) -> None:
        self._issued.append(IssuedOrder(number, message.job, message.nodes))

    def requests_of(self, number: int) -> Mapping[str, Resources]:
        return self._directives[number].requests

    def take(self) -> list[IssuedOrder]:
        """Return and clear the orders issued since the last call."""
        issued, self._issued = self._issued, []
        return issued

    def expire(self, number: int) -> Directive | None:
        order = self._directives.pop(number, None)
        if order is not None:
            for node in order.placements:
                if node in self.gpu_tables:
                    self.gpu_tables[node].remove(number)
                    self.part_gpus.pop(number, None)
                self._view.release(claim_key(0, number, node))
                self._running[node] -= 1
                if not self._running[node]:
                    self._view.release(node)
        return order


class NoHolds(HoldSender):
    """A hold sender that does nothing, because there is no other home that could take held capacity."""

    def started(self, job: int, node: str) -> None:
        pass

    def update(
        self, fx: Effects, holds: dict[str, list[NodeReservation]], home_of: Callable[[int], tuple[str, int]]
    ) -> None:
        pass


class InstantPass(SchedulingPass):
    """A scheduling pass that does not compute pending reasons, because the replay never reads them."""

    def _reason(self, entry: WaitlistEntry, placements: dict[str, int], *, is_backfill: bool) -> str:
        return ""
