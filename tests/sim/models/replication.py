"""Run the state machines of `cluster.replication` under seeded faults, on the etcd model of etcd_model.py.

    violations = ReplicationWorld(seed=7).run()

The simulation checks these guarantees:

- No acknowledged write is lost, and no host discards the data of a current member.
- No membership change costs the quorum.
- Once the temporary faults are over, etcd returns to full redundancy, every agent starts, and every ledger has an
owner.

Temporary faults overlap freely. A permanent fault happens only while etcd has full redundancy.
"""

import random
from collections import Counter
from collections.abc import Callable

import msgspec

from cluster.replication.failover import FailoverPlanner
from cluster.replication.founding import Founding, Phase, Refusal, Retirement, retirement_step
from cluster.replication.model import EtcdMembership, HaNodeStatus, HostView, MemberProbe, newest_location
from cluster.replication.planner import MEMBERS, Add, Promote, Remove
from cluster.replication.reconciler import (
    Change,
    ClusterView,
    Reconciler,
    TransferLeadership,
    UpdateAddress,
    learners_to_start,
    updated_location,
)
from cluster.replication.supervisor import Action, LocalView, Supervisor
from tests.sim.models.etcd_model import AgentState, Disk, EtcdHost, EtcdModel

ROUND_S = 5.0
REPLACE_AFTER_S = 120.0
FAULT_PROBABILITY = 0.12
FAULT_MAX_S = 300.0
SETTLE_S = 400.0
EPOCH_S = 1_800_000_000.0


class ReplicationWorld:
    """One simulation. `counts` has the number of faults and membership changes of each kind."""

    def __init__(self, seed: int) -> None:
        self._rng = rng = random.Random(seed)
        racks = rng.choice((1, 1, 3))
        count = rng.choice((3, 4, 5, 7, 10))
        self.hosts = {f"n{index}": EtcdHost(f"n{index}", index, f"r{index % racks}") for index in range(count)}
        self.etcd = EtcdModel(self.hosts)
        self.now_s = 0.0
        self.violations: list[str] = []
        self.counts: Counter[str] = Counter()
        self._repairs: list[tuple[float, Callable[[], None]]] = []
        self._holders = {name: name for name in self.hosts}
        """The node that holds each ledger, or ""."""
        self._retiring: dict[str, float] = {}
        """The start of each retirement in progress, by host."""
        self._addresses = count

    def run(self, duration_s: float = 1_500.0) -> list[str]:
        """Create the etcd, inject faults for `duration_s`, let the cluster recover, and return the violations."""
        for host in self.hosts.values():
            self._start_agent(host)
        self._found()
        while self.now_s < duration_s:
            if self._rng.random() < FAULT_PROBABILITY:
                self._inject()
            self._round()
        while self.now_s < duration_s + FAULT_MAX_S + SETTLE_S:
            self._round()
        self._check_recovery()
        return self.violations

    def _check(self, holds: object, text: str) -> None:
        if not holds:
            self.violations.append(f"{self.now_s:g} s: {text}")

    def _check_recovery(self) -> None:
        self._check(self._is_redundant(), f"etcd is not redundant: {list(self.etcd.members.values())}")
        self._check(all(self._holders.values()), f"a ledger has no owner: {self._holders}")
        self._check(len(self._joined()) == len(self.hosts), "an agent is still waiting")
        voters = sorted((member.name, member.client_url) for member in self.etcd.members.values())
        for host in self.hosts.values():
            self._check(list(host.disk.location.members) == voters, f"{host.name} has an outdated location")

    def _is_redundant(self) -> bool:
        running = self.etcd.running()
        members = self.etcd.members
        return len(members) == len(self.etcd.voters) >= MEMBERS and all(
            id_ in running
            and running[id_].peer_url == member.peer_url
            and running[id_].disk.index == self.etcd.committed
            for id_, member in members.items()
        )

    # --- Agents

    def _start_agent(self, host: EtcdHost) -> None:
        host.is_on = True
        host.agent = AgentState(Supervisor(host.name), Reconciler(REPLACE_AFTER_S), FailoverPlanner(host.name, 5.0))

    def _joined(self) -> dict[str, tuple[EtcdHost, AgentState]]:
        hosts = (host for host in self.hosts.values() if host.is_reachable)
        return {host.name: (host, host.agent) for host in hosts if host.agent and host.agent.has_joined}

    def _found(self) -> None:
        self._round()
        self._round()
        host, agent = self._rng.choice(list(self._joined().values()))
        founding = Founding(host.disk.location, agent.hosts, (), "e1", EPOCH_S)
        for name in founding.founders:
            self.etcd.add(self.hosts[name].peer_url, is_learner=False)
            self._join(self.hosts[name], founding.membership)
        founding.on_started(self.now_s)
        while founding.phase is Phase.WAITING:
            self._round()
            probes = {name: probe for name, url in founding.location.members if (probe := self.etcd.probe(url))}
            founding.on_probes(self.now_s, probes, agent.hosts)
        self._check(founding.phase is Phase.SERVING, founding.error)
        host.disk.location = founding.location
        self._round()
        self._round()

    def _round(self) -> None:
        self.now_s += ROUND_S
        due = [repair for at_s, repair in self._repairs if at_s <= self.now_s]
        self._repairs = [repair for repair in self._repairs if repair[0] > self.now_s]
        for repair in due:
            repair()
        self._check(self.etcd.tick(), "the leader lacks an acknowledged write")
        self._gossip()
        for host in self._rng.sample(list(self.hosts.values()), len(self.hosts)):
            if host.agent is not None:
                self._run_agent(host, host.agent)
        for name in list(self._retiring):
            self._continue_retirement(self.hosts[name])

    def _gossip(self) -> None:
        joined = self._joined()
        views = {
            name: HostView(name, agent.status, True, False, host.client_url, host.peer_url)
            for name, (host, agent) in joined.items()
        }
        newest = newest_location(view.status for view in views.values())
        for host in self.hosts.values():
            if host.agent is None:
                continue
            if host.is_reachable:
                host.disk.location = max(host.disk.location, newest)
            remembered = {name: msgspec.structs.replace(view, alive=False) for name, view in host.agent.hosts.items()}
            host.agent.hosts = remembered | (views if host.name in joined else {})
        self._holders = {home: holder if holder in joined else "" for home, holder in self._holders.items()}

    def _run_agent(self, host: EtcdHost, agent: AgentState) -> None:
        disk = host.disk
        members = self.etcd.list_members(host)
        agent.has_joined = agent.has_joined or members is not None or not disk.location.etcd
        view = LocalView(
            location=disk.location,
            membership=disk.membership,
            has_data=bool(disk.data_of),
            exit=host.exit,
            probe=self.etcd.probe(host.client_url),
            hosts=agent.hosts,
            peer_url=host.peer_url,
            members=members if agent.supervisor.needs_member_list(disk.location, disk.membership) else None,
        )
        host.exit = None
        for action in agent.supervisor.step(self.now_s, view):
            self._perform(host, agent, action, view.probe)
        base = HaNodeStatus(disk.location, disk.location.etcd, port=7947, rack=host.rack, etcd_version=host.version)
        agent.status = agent.supervisor.status(base, disk.membership)
        if members is not None:
            self._holders[host.name] = host.name
            self._take_over(host, agent)

    def _take_over(self, host: EtcdHost, agent: AgentState) -> None:
        states = {name: "alive" if view.alive else "failed" for name, view in agent.hosts.items()}
        unowned = [home for home, holder in self._holders.items() if not holder]
        for home in agent.failover.due_homes(self.now_s, states, unowned):
            self._holders[home] = self._holders[home] or host.name
            agent.failover.on_finished(home)

    def _perform(self, host: EtcdHost, agent: AgentState, action: Action, probe: MemberProbe | None) -> None:
        disk = host.disk
        match action:
            case Action.START | Action.RESTART:
                self.etcd.start(host)
            case Action.DISCARD:
                self._check(disk.data_of not in self.etcd.members, f"{host.name} discarded a member's data")
                self._discard(host)
            case Action.RECORD_ID if probe and disk.membership:
                disk.membership = msgspec.structs.replace(disk.membership, started_as=probe.id)
            case Action.TAKE_LEADERSHIP if probe:
                self.etcd.leader = probe.id
            case Action.RECONCILE if probe:
                self._reconcile(host, agent, probe)

    @staticmethod
    def _discard(host: EtcdHost) -> None:
        disk = host.disk
        disk.membership = None
        disk.data_of = ""
        disk.is_damaged = False
        host.etcd_runs = False
        host.exit = None

    def _join(self, host: EtcdHost, membership: EtcdMembership) -> None:
        if host.disk.membership is None or host.disk.membership.id != membership.id:
            self._check(host.disk.data_of not in self.etcd.members, f"{host.name} overwrote a member's data")
            self._discard(host)
            host.disk.membership = membership
        self.etcd.start(host)

    def _probes(self) -> dict[str, MemberProbe]:
        probes = {id_: self.etcd.probe(member.client_url) for id_, member in self.etcd.members.items()}
        return {id_: probe for id_, probe in probes.items() if probe and probe.id == id_}

    def _reconcile(self, host: EtcdHost, agent: AgentState, leader: MemberProbe) -> None:
        retiring = [self.hosts[name].disk.data_of for name in self._retiring]
        members = list(self.etcd.members.values())
        view = ClusterView(host.disk.location, agent.hosts, members, self._probes(), leader, retiring)
        if (change := agent.reconciler.step(self.now_s, view)) is not None:
            self._apply(change, agent)
        members = list(self.etcd.members.values())
        host.disk.location = updated_location(host.disk.location, members, EPOCH_S + self.now_s + host.clock_offset_s)
        for name, membership in learners_to_start(host.disk.location, members, agent.hosts).items():
            if name in self._joined():
                self._join(self.hosts[name], membership)

    def _apply(self, change: Change, agent: AgentState) -> None:
        etcd = self.etcd
        self.counts[type(change).__name__] += 1
        match change:
            case Add(name):
                etcd.add(agent.hosts[name].peer_url, is_learner=True)
            case Promote(member):
                etcd.update(member.id, is_learner=False)
            case Remove(member):
                del etcd.members[member.id]
            case UpdateAddress(member, peer_url):
                etcd.update(member.id, peer_url=peer_url)
            case TransferLeadership(member):
                etcd.leader = member.id
        etcd.elect()
        self._check(etcd.leader, f"{change} cost the quorum")

    def _continue_retirement(self, host: EtcdHost) -> None:
        members = self.etcd.list_members(host)
        waited_s = self.now_s - self._retiring[host.name]
        try:
            if members is None:
                raise Refusal("etcd has no quorum.")  # noqa: TRY301
            step = retirement_step(host.disk.data_of, members, self._probes(), list(self._joined()), waited_s)
        except Refusal:
            del self._retiring[host.name]
            self._start_agent(host)
            return
        if step is Retirement.REMOVE_SELF:
            del self.etcd.members[host.disk.data_of]
            self.etcd.elect()
            self._check(self.etcd.leader, f"the retirement of {host.name} cost the quorum")
        elif step is Retirement.DONE:
            del self._retiring[host.name], self.hosts[host.name]

    # --- Faults

    def _inject(self) -> None:
        free = [host for host in self.hosts.values() if host.agent and host.is_reachable and not host.is_disk_full]
        if not free:
            return
        host = self._rng.choice(free)
        faults: list[Callable[[EtcdHost], None]] = [self._reboot, self._stop_agent, self._isolate]
        faults += [self._jump_clock, self._fill_disk]
        if self._is_redundant() and not self._retiring:
            permanent: list[Callable[[EtcdHost], None]] = [self._move, self._reinstall, self._damage]
            permanent += [self._delete_data, self._cut_power]
            if sum(other.version[:2] >= self.etcd.version for other in self.hosts.values()) > MEMBERS:
                permanent += [self._retire, self._destroy, self._cut_power_and_destroy, self._downgrade]
            faults += 2 * permanent
        fault = self._rng.choice(faults)
        self.counts[fault.__name__.strip("_")] += 1
        fault(host)

    def _later(self, repair: Callable[[], None], longest_s: float = FAULT_MAX_S) -> None:
        self._repairs.append((self.now_s + self._rng.uniform(0.0, longest_s), repair))

    def _reboot(self, host: EtcdHost, longest_s: float = FAULT_MAX_S) -> None:
        """Power off a host for a while. The membership may change meanwhile."""
        host.is_on = False
        host.etcd_runs = False
        host.agent = None
        host.exit = None
        self._later(lambda: self._start_agent(host), longest_s)

    def _stop_agent(self, host: EtcdHost) -> None:
        host.agent = None
        self._later(lambda: self._start_agent(host))

    def _isolate(self, host: EtcdHost) -> None:
        host.is_isolated = True
        self._later(lambda: setattr(host, "is_isolated", False))

    def _jump_clock(self, host: EtcdHost) -> None:
        host.clock_offset_s = self._rng.uniform(-1e6, 1e6)
        self._later(lambda: setattr(host, "clock_offset_s", 0.0))

    def _fill_disk(self, host: EtcdHost) -> None:
        host.is_disk_full = True
        self._later(lambda: setattr(host, "is_disk_full", False))

    def _move(self, host: EtcdHost) -> None:
        self._reboot(host, 30.0)
        self._addresses += 1
        host.address = self._addresses

    def _reinstall(self, host: EtcdHost) -> None:
        self._reboot(host)
        host.disk = Disk()

    def _damage(self, host: EtcdHost) -> None:
        host.disk.is_damaged = bool(host.disk.data_of)

    def _delete_data(self, host: EtcdHost) -> None:
        self._reboot(host, 30.0)
        host.disk.data_of = ""

    def _downgrade(self, host: EtcdHost) -> None:
        host.version = (3, 4, 23)

    def _cut_power(self, _host: EtcdHost) -> None:
        for host in self.hosts.values():
            self._reboot(host, 60.0)

    def _destroy(self, host: EtcdHost) -> None:
        del self.hosts[host.name]

    def _cut_power_and_destroy(self, host: EtcdHost) -> None:
        self._cut_power(host)
        self._destroy(host)

    def _retire(self, host: EtcdHost) -> None:
        host.agent = None
        self._retiring[host.name] = self.now_s
