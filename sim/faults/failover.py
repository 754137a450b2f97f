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


class Failovers:
    """Of one world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.in_etcd = set(world.plan.nodes) if world.plan.features.protected else set[str]()
        """The homes whose record is there."""
        self.isolated: dict[str, Host] = {}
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
        elif self.isolated.get(host.name) is host:
            del self.isolated[host.name]
        else:
            self._replace(host)

    def isolate(self, host: Host, lasts_s: float) -> None:
        """Cut a host off for a while."""
        if host.agent is not None and host.name in self.in_etcd and host.name not in self.isolated:
            host.crash()
            self._world.set_host(host.name, up=False)
            self.isolated[host.name] = host
            self._replace(host)
            self._world.kernel.after(LEASE_S + lasts_s, self._fail_back, host.name)

    def heal(self) -> None:
        """All that are cut off are back, and all that are lost are stood in for."""
        for name in list(self.isolated):
            self._fail_back(name)
        for host in list(self._world.hosts.values()):
            if host.replaced:
                self._take_over(host)

    def _replace(self, host: Host) -> None:
        host.replaced = True
        self._world.kernel.after(LEASE_S, self._take_over, host)

    def _take_over(self, lost: Host) -> None:
        """Start an agent with the home's name, number and record, and nothing to offer."""
        world, name = self._world, lost.name
        if world.hosts[name] is not lost or not lost.replaced:
            return
        world.note(name, "another host takes over this home")
        failover_host = Host(world, name, lost.number, Resources(), lost.labels, lost.skew_s / 2, slow=False)
        failover_host.boot_epoch = lost.boot_epoch
        failover_host.ledger.take_over(lost.ledger)
        world.hosts[name] = failover_host
        world.members.joined(failover_host)
        world.set_host(name, up=True)
        failover_host.start()

    def _fail_back(self, name: str) -> None:
        world, host = self._world, self.isolated.pop(name, None)
        if host is None:
            return
        failover_host = world.hosts[name]
        if failover_host is not host:
            world.note(name, "the original host is back")
            failover_host.crash()
            failover_host.replaced = True
            host.boot_epoch = failover_host.boot_epoch
            host.ledger.take_over(failover_host.ledger)
            world.hosts[name] = host
            world.members.joined(host)
        host.replaced, host.up = False, True
        world.set_host(name, up=True)
        host.start()
