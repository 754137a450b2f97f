"""Durably record which node has, or last had, each node number.

This lets a node identify the home of a job while that home is unreachable, even after a restart. The rows follow the
record of the cluster's hosts (`cluster/hosts.py`). A node also adds a peer as soon as gossip reports it, because the
peer must count as a voter of schedules before its record arrives.

The ledger has one row per number. A node that was removed or has expired keeps its row until another node takes the
number, but is no longer expected to return.
"""

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import HOME, META, Rows
from scheduler.model.job_id import home_number
from scheduler.placement.node import Membership
from scheduler.settings.shared import Component, Shared

EXPECTED_S = 7 * 86_400.0
"""How long after a restart a previously known node is still expected to return."""
UNAVAILABLE_REASONS = {
    Membership.UNHEARD: "has not been seen since this node's agent started",
    Membership.DOWN: "has no running agent",
    Membership.FAILED: "is unreachable",
    Membership.LEFT: "has left the cluster",
}


class KnownHome(msgspec.Struct, frozen=True, array_like=True):
    """The ledger row of a node number. `gone` is true once gossip has dropped the node."""

    node: str
    gone: bool = False


_decode = msgspec.msgpack.Decoder(KnownHome).decode
_NO_HOME = KnownHome("")


class KnownHomes(Component):
    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._homes: dict[int, KnownHome] = {}
        self._numbers: dict[str, int] = {}

    def restore(self, fx: Effects, rows: Rows) -> None:
        """Load the node numbers, and register the nodes that were members before the restart as expected."""
        for key, value in rows.get(META, {}).items():
            if key.startswith(HOME):
                number = int(key.removeprefix(HOME))
                home = _decode(value)
                self._homes[number] = home
                self._numbers[home.node] = number
                if not home.gone:
                    self._view.expect(home.node, number)
        self._timers.set(("expected_homes", None), fx.now + EXPECTED_S)

    def name_of(self, number: int) -> str:
        """Return the node that has, or last had, this number. Return "" if the number is unknown."""
        home = self._homes.get(number)
        return home.node if home is not None else ""

    def describe_job_home(self, job_id: int) -> str:
        """Return the reason why a job's home is unavailable, or "" if it is available.

        If no node ever had the ID's node number, the job does not exist.
        """
        name = self.name_of(home_number(job_id))
        return self.describe_home(name) if name else "there is no such job"

    def describe_home(self, name: str) -> str:
        """Return the reason why the named home is unavailable, or "" if it is available."""
        if name == self._me:
            return ""
        status = UNAVAILABLE_REASONS.get(self._view.membership(name))
        if status is not None and self._view.may_be_off(name):
            status = f"is asleep (run `fofoca node wake {name}`)"
        home = self._view.get(name)
        if status is None and home is not None and home.report is not None and home.report.clock_off_s:
            status = f"cannot be contacted: {home.report.trouble}"
        return f"its home node, {name}, {status}" if status is not None else ""

    def on_up(self, fx: Effects, node: str, number: int) -> None:
        if self._homes.get(number) != KnownHome(node):
            former = self._numbers.get(node, number)
            if former != number and self._homes.get(former, _NO_HOME).node == node:
                del self._homes[former]
                fx.delete(META, f"{HOME}{former}")
            self._put(fx, number, KnownHome(node))

    def on_forgotten(self, fx: Effects, node: str) -> None:
        number = self._numbers.get(node, 0)
        if self._homes.get(number) == KnownHome(node):
            self._put(fx, number, KnownHome(node, gone=True))

    def on_recorded(self, fx: Effects, node: str, number: int, *, is_expected: bool) -> None:
        """Apply a host's record. Gossip takes precedence for the nodes that it has reported."""
        if node == self._me or not number or self._view.membership(node) is not Membership.UNHEARD:
            return
        if is_expected:
            self._view.expect(node, number)
            self._timers.set_if_unset(("expected_homes", None), fx.now + EXPECTED_S)
        holder = self._homes.get(number)
        if holder is None or (is_expected and holder.gone):
            self._put(fx, number, KnownHome(node, gone=not is_expected))

    def unseen_nodes(self) -> list[str]:
        """Return the nodes that were members before this agent restarted and have not been seen since."""
        return [node.name for node in self._view.nodes() if node.membership is Membership.UNHEARD]

    def _put(self, fx: Effects, number: int, home: KnownHome) -> None:
        self._homes[number] = home
        self._numbers[home.node] = number
        fx.put(META, f"{HOME}{number}", fx.row(home))
