"""Inject the faults of a plan (`plan.py`) into the simulated hosts, network and membership, and heal them."""

from itertools import count

from scheduler.model.events import Drain, SetAccepting
from scheduler.model.job_id import SHORT_NUMBER_MAX
from sim.faults import duplicate_names
from sim.faults.host import Host
from sim.faults.interfaces import WorldView
from sim.faults.ledgers import LedgerCopy
from sim.faults.plan import CLOCK_OFF_S, Fault
from sim.network import Endpoint, Link


class FaultInjector:
    def __init__(self, world: WorldView[Host]) -> None:
        self._world = world
        self._kernel = world.kernel
        self._network = world.network
        self._free_numbers = count(max(len(world.hosts) + 1, SHORT_NUMBER_MAX))

    def inject(self, fault: Fault) -> None:
        """Inject a fault and schedule its end."""
        self._world.note(
            "world", f"{fault.kind} of {', '.join(fault.nodes)} for {fault.lasts_s} s, at step {fault.steps}"
        )
        host = self._world.hosts[fault.nodes[0]]
        after = self._kernel.after
        match fault.kind:
            case "partition":
                self._partition(fault.nodes)
                after(fault.lasts_s, self._network.heal)
            case "cut":
                for source, target in self._pairs(*fault.nodes):
                    self._network.cut(source, target)
                    after(fault.lasts_s, self._network.restore_link, source, target)
            case "agent crash":
                host.crash_steps = fault.steps
                after(fault.lasts_s, self._restart, host)
            case "host crash" | "disk loss":
                host.lose_power()
                if fault.kind == "disk loss":
                    host.lose_disk()
                after(fault.lasts_s, host.power_on)
            case "host loss":
                self._world.failovers.lose(host)
            case "leave":
                host.left = host.agent is not None
                host.crash()
                after(fault.lasts_s, host.start)
            case "false alarm":
                self._world.members.accuse(*fault.nodes)
            case "cordon":
                host.post(SetAccepting(False))
                after(fault.lasts_s, host.post, SetAccepting(True))
            case "drain":
                host.post(Drain(fault.lasts_s / 2, host.unix()))
                after(fault.lasts_s, host.post, SetAccepting(True))
            case _:
                self._inject_node_fault(host, fault)

    def _inject_node_fault(self, host: Host, fault: Fault) -> None:
        """Inject a fault that affects a home's identity or records, or that impairs a node."""
        after = self._kernel.after
        match fault.kind:
            case "host cut off":
                self._world.failovers.isolate(host, fault.lasts_s)
            case "record moves":
                self._world.failovers.move(host, fault.lasts_s)
            case "ledger loss":
                host.lose_power()
                host.lose_disk()
                after(fault.lasts_s, host.power_on)
            case "old ledger":
                after(fault.lasts_s, self._restore_ledger, host, host.ledger.copy(), bool(fault.steps))
            case "ledger damage":
                host.crash()
                host.ledger.damage(self._kernel.random("damage", host.name, self._world.count()))
                after(fault.lasts_s, host.start)
            case "number clash":
                taken_number = self._world.hosts[fault.nodes[1]].number
                self._world.checks.clashed.add(taken_number)
                self._renumber(host, taken_number)
                after(fault.lasts_s, self._renumber, host, next(self._free_numbers))
            case "namesake":
                duplicate_names.begin(self._world, host.name, fault.lasts_s, copied=bool(fault.steps))
            case "wrong clock":
                host.set_clock(CLOCK_OFF_S if fault.steps else -CLOCK_OFF_S)
                after(fault.lasts_s, host.set_clock, 0.0)
            case "worker death":
                host.workers.kill_one()
            case "images away":
                host.images_unavailable = True
                after(fault.lasts_s, host.restore_images)
            case "gpu failure" | "gpu cordon":
                host.withdraw_gpu(str(fault.steps), has_failed=fault.kind == "gpu failure")
                after(fault.lasts_s, host.restore_gpus)

    def _partition(self, side: tuple[str, ...]) -> None:
        inside: list[Endpoint] = []
        outside: list[Endpoint] = []
        for name in self._world.hosts:
            endpoints = inside if name in side else outside
            endpoints.extend((name, self._world.members.endpoint(name)))
        self._network.partition(outside, inside)

    def _pairs(self, source: str, target: str) -> list[tuple[Endpoint, Endpoint]]:
        """Return the (source, target) endpoint pairs of two hosts, for both agent and membership traffic."""
        endpoint = self._world.members.endpoint
        return [(source, target), (endpoint(source), endpoint(target))]

    def _restore_ledger(self, host: Host, backup: LedgerCopy, whole: bool) -> None:
        """Restore an older copy of a ledger as an operator would, and restart the agent if the host is up."""
        host.crash()
        self._world.note(host.name, "ledger is replaced by an older copy")
        host.ledger.restore(backup, whole=whole)
        host.start()

    def _renumber(self, host: Host, number: int) -> None:
        """Restart a node with another number, either to create a collision with another node or to resolve one."""
        host.crash()
        host.number = number
        host.start()

    def _restart(self, host: Host) -> None:
        host.crash()
        host.start()

    def heal(self) -> None:
        """End all faults: repair links, restart hosts and agents, uncordon nodes and correct clocks."""
        self._world.note("world", "all faults are healed")
        self._network.heal()
        self._network.set_default(Link())
        for host in self._world.isolated_hosts:
            duplicate_names.end(host)
        self._world.failovers.heal()
        for host in self._world.hosts.values():
            host.crash_steps = None
            if not host.up:
                host.power_on()
            host.start()
            host.post(SetAccepting(True))
            host.set_clock(0.0)
            host.restore_images()
            host.restore_gpus()
