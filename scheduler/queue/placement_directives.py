"""Sends placement orders to homes, and counts their capacity as taken until the nodes answer.

An order is numbered, belongs to one job, and asks for tasks on one node (or, for a gang, on several). It is repeated
until its home shows that it has it. Each node's answer comes after a report that covers what it took, so from then on
the report counts and the claim goes. An order without any answer is given up after a while. May not know ranks and
reservations.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import count

from scheduler.core.effects import Effects
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.messages import PlaceGang, PlaceTasks
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import claim_key
from scheduler.settings.shared import Part, Shared


@dataclass(slots=True)
class Order:
    """`places`: how many tasks of `request` each node has not answered for yet; `units` is as the job waits."""

    job: int
    units: int
    request: Resources
    places: dict[str, int]
    end_s: float
    home: str = ""
    message: PlaceTasks | PlaceGang | None = None


class PlacementOrders(Part):
    """Orders by number; numbers only grow within an epoch."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._orders: dict[int, Order] = {}
        self._messages = self._retransmitter("orders", self._send_pending, QUICK_RETRY_S, self._config.go_timeout_s / 5)
        self.numbers = count(1)
        self.epoch = 0

    def issue(
        self, fx: Effects, job: int, units: int, request: Resources, places: Mapping[str, int], estimate_s: float
    ) -> int:
        """Number an order, claim its capacity, and return the number."""
        number = next(self.numbers)
        order = self._orders[number] = Order(job, units, request, dict(places), fx.now + estimate_s)
        for node, tasks in order.places.items():
            self._view.claim(self._key(number, node), node, request * tasks, order.end_s)
        self._timers.set(("order_timeout", number), fx.now + self._config.go_timeout_s)
        return number

    def answered(self, number: int, node: str, tasks: int) -> None:
        """A node answered for some tasks of an order: from now on its report counts them."""
        order = self._orders.get(number)
        if order is None or node not in order.places:
            return
        order.places[node] -= tasks
        if order.places[node] > 0:
            self._view.reduce_claim(self._key(number, node), order.request * order.places[node])
        else:
            del order.places[node]
            self._view.release(self._key(number, node))

    def declined(self, number: int, units: int) -> None:
        """A home had no use for part of an order: a gang's is for nothing then."""
        order = self._orders.get(number)
        if order is None:
            return
        order.units -= units
        for node in list(order.places):
            self.answered(number, node, order.places[node] if order.units <= 0 else units)

    def expire(self, number: int) -> Order | None:
        """An order had no effect for too long: give it up, and its claims with it."""
        order = self._drop(number)
        if order is not None:
            self._messages.acknowledge(order.home, number)
        return order

    def clear(self) -> None:
        for number in list(self._orders):
            self._drop(number)
        for node in self._view.nodes():
            self._messages.forget(node.name)

    # --- sending

    def send(self, number: int, home: str, message: PlaceTasks | PlaceGang) -> None:
        """Send an order at the end of the event, after the holds that it counts on."""
        order = self._orders[number]
        order.home, order.message = home, message
        self._messages.send(home, number)

    def acknowledge(self, home: str, number: int) -> None:
        """The home has shown that it has the order, or its job waits no more."""
        self._messages.acknowledge(home, number)

    def on_home_away(self, home: str) -> None:
        """A home is out of reach: it is sent nothing more."""
        self._messages.forget(home)

    def flush(self, fx: Effects) -> None:
        self._messages.flush(fx)

    # --- inside

    def _drop(self, number: int) -> Order | None:
        order = self._orders.pop(number, None)
        if order is not None:
            for node in order.places:
                self._view.release(self._key(number, node))
            self._timers.cancel(("order_timeout", number))
        return order

    def _send_pending(self, fx: Effects, home: str, numbers: list[int]) -> None:
        for number in numbers:
            order = self._orders.get(number)
            if order is not None and order.message is not None:
                fx.send(home, order.message)
            else:
                self._messages.acknowledge(home, number)

    def _key(self, number: int, node: str) -> tuple[str, int, int, str]:
        return claim_key(self.epoch, number, node)
