"""Simulate failover, in which another host takes over the records of a failed home (node/agent/failover.py).

A home's records are either in etcd or on its host's disk, and they can migrate while jobs run. If a host is permanently
lost together with its records, the home is lost too. A host can also be isolated from etcd and all other nodes and then
return. Its containers keep running, its agent cannot write, and the failover host hands the records back.

etcd itself is not simulated. A home that cannot write is modelled as a stopped agent. Every running agent can claim a
schedule's run, on both sides of a partition.
"""

from scheduler.model.events import RunClaimed
from scheduler.model.resources import Resources
from scheduler.model.run_claim import RunClaim
from scheduler.placement.requirements import FAILOVER_LABEL
from sim.faults.host import Host
from sim.faults.interfaces import WorldView

LEASE_S = 1.5
"""The minimum time for which an unresponsive home keeps ownership of its records."""


class Failovers:
    """The failover state of one simulation."""

    def __init__(self, world: WorldView[Host]) -> None:
        self._world = world
        self.in_etcd = set(world.plan.nodes) if world.plan.features.protected else set[str]()
        """The homes whose records are in etcd."""
        self.isolated: dict[str, Host] = {}
        """Hosts that are isolated from etcd and from all other nodes. Their containers keep running."""
        self._run_claims: dict[str, RunClaim] = {}

    def claim_run(self, host: Host, claim: RunClaim) -> None:
        """Store a claim if it wins. The response is delayed, and is sometimes lost."""
        previous = self._run_claims.get(claim.schedule)
        rng = self._world.kernel.random("claim", self._world.count())
        if claim.wins_over(previous):
            self._run_claims[claim.schedule] = claim
        if rng.random() >= self._world.plan.link.loss:
            self._world.kernel.after(rng.uniform(0.001, 0.3), host.post, RunClaimed(claim, previous))

    def move(self, host: Host, lasts_s: float) -> None:
        """Simulate moving a home's ledger from etcd to its own disk, and back after `lasts_s` seconds."""
        if host.agent is not None:
            self.in_etcd.discard(host.name)
            self._world.kernel.after(lasts_s, self._move_back, host.name)

    def _move_back(self, name: str) -> None:
        if self._world.hosts[name].agent is not None:
            self.in_etcd.add(name)
        else:  # Only the home's agent can migrate the records.
            self._world.kernel.after(1.0, self._move_back, name)

    def lose(self, host: Host) -> None:
        """Lose a host permanently, including all data that exists only on its disk."""
        host.lose_power()
        if host.name not in self.in_etcd:
            host.lost = True
        elif self.isolated.get(host.name) is host:
            del self.isolated[host.name]
        else:
            self._replace(host)

    def isolate(self, host: Host, lasts_s: float) -> None:
        """Crash a host's agent, take the host offline, and start its failover.

        The host fails back after the lease time plus `lasts_s`.
        """
        if host.agent is not None and host.name in self.in_etcd and host.name not in self.isolated:
            host.crash()
            self._world.set_host(host.name, up=False)
            self.isolated[host.name] = host
            self._replace(host)
            self._world.kernel.after(LEASE_S + lasts_s, self._fail_back, host.name)

    def heal(self) -> None:
        """Reconnect all isolated hosts, and fail over all lost homes."""
        for name in list(self.isolated):
            self._fail_back(name)
        for host in list(self._world.hosts.values()):
            if host.replaced:
                self._take_over(host)

    def _replace(self, host: Host) -> None:
        host.replaced = True
        self._world.kernel.after(LEASE_S, self._take_over, host)

    def _take_over(self, lost: Host) -> None:
        """Start an agent with the lost home's name, number and records, but without capacity."""
        world = self._world
        name = lost.name
        if world.hosts[name] is not lost or not lost.replaced:
            return
        world.note(name, "another host takes over this home")
        labels = tuple({**dict(lost.labels), FAILOVER_LABEL: "another host"}.items())
        failover_host = Host(world, name, lost.number, Resources(), labels, lost.skew_s / 2, slow=False)
        failover_host.boot_epoch = lost.boot_epoch
        failover_host.ledger.take_over(lost.ledger)
        world.hosts[name] = failover_host
        world.members.joined(failover_host)
        world.set_host(name, up=True)
        failover_host.start()

    def _fail_back(self, name: str) -> None:
        world = self._world
        host = self.isolated.pop(name, None)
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
        host.replaced = False
        host.up = True
        world.set_host(name, up=True)
        host.start()
