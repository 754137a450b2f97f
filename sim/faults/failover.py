"""Homes whose record outlives their host: another host carries it on (node/agent/failover.py).

A record is in etcd, or in its host's own disk, and moves between them while jobs run. A host that is lost for good with
its record is lost as a home, too. A host may also be cut off from etcd and from all others, and come back: what ran on
it ran on, its agent could write nothing, and the stand-in gives the record back. Does not model etcd, which is there or
not as a whole; a home that can't write is one whose agent does not run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from scheduler.model.resources import Resources
from sim.faults.host import Host

if TYPE_CHECKING:
    from sim.faults.world import World

LEASE_S = 1.5
"""For so long at least a home that is silent still holds its record."""


class StandIns:
    """Of one world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.in_etcd = set(world.plan.nodes) if world.plan.features.protected else set[str]()
        """The homes whose record is there."""
        self.cut_off: dict[str, Host] = {}
        """Hosts that nobody reaches, nor they etcd. What they run goes on."""

    def move(self, host: Host, lasts_s: float) -> None:
        """The host's record is on its own disk for a while."""
        if host.agent is not None:
            self.in_etcd.discard(host.name)
            self._world.kernel.after(lasts_s, self._move_back, host.name)

    def _move_back(self, name: str) -> None:
        if self._world.hosts[name].agent is not None:
            self.in_etcd.add(name)
        else:  # only its agent can take it there
            self._world.kernel.after(1.0, self._move_back, name)

    def lose(self, host: Host) -> None:
        """A host is gone for good, and with it what only its disk has."""
        host.lose_power()
        if host.name not in self.in_etcd:
            host.lost = True
        elif self.cut_off.get(host.name) is host:
            del self.cut_off[host.name]
        else:
            self._replace(host)

    def strike(self, host: Host, lasts_s: float) -> None:
        """Cut a host off for a while."""
        if host.agent is not None and host.name in self.in_etcd and host.name not in self.cut_off:
            host.crash()
            self._world.set_host(host.name, up=False)
            self.cut_off[host.name] = host
            self._replace(host)
            self._world.kernel.after(LEASE_S + lasts_s, self._give_back, host.name)

    def heal(self) -> None:
        """All that are cut off are back, and all that are lost are stood in for."""
        for name in list(self.cut_off):
            self._give_back(name)
        for host in list(self._world.hosts.values()):
            if host.replaced:
                self._carry_on(host)

    def _replace(self, host: Host) -> None:
        host.replaced = True
        self._world.kernel.after(LEASE_S, self._carry_on, host)

    def _carry_on(self, lost: Host) -> None:
        """Start an agent with the home's name, number and record, and nothing to offer."""
        world, name = self._world, lost.name
        if world.hosts[name] is not lost or not lost.replaced:
            return
        world.note(name, "another host takes over this home")
        stand_in = Host(world, name, lost.number, Resources(), lost.labels, lost.skew_s / 2, slow=False)
        stand_in.boot_epoch = lost.boot_epoch
        stand_in.ledger.take_over(lost.ledger)
        world.hosts[name] = stand_in
        world.members.joined(stand_in)
        world.set_host(name, up=True)
        stand_in.start()

    def _give_back(self, name: str) -> None:
        world, host = self._world, self.cut_off.pop(name, None)
        if host is None:
            return
        stand_in = world.hosts[name]
        if stand_in is not host:
            world.note(name, "the original host is back")
            stand_in.crash()
            stand_in.replaced = True
            host.boot_epoch = stand_in.boot_epoch
            host.ledger.take_over(stand_in.ledger)
            world.hosts[name] = host
            world.members.joined(host)
        host.replaced, host.up = False, True
        world.set_host(name, up=True)
        host.start()
