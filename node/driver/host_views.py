"""This node's views of the cluster's hosts and homes, which `cluster/host_status.py` defines.

Use `Hosts` for anything on a machine, such as volumes, images, logs and keys. Use `Homes` for jobs and controllers.
"""

from collections.abc import Iterable

from cluster.copies import Goal
from cluster.host_status import REACHABLE_STATES, STATES, HomeStatus, HostStatus, host_status
from node.base.errors import HostUnreachable
from node.driver.host_list import HostList
from node.driver.members import Members
from node.peers.fan_out import Targets
from node.peers.gossip import GossipService
from scheduler import Scheduler
from scheduler.model.power import HostPower, PowerState
from scheduler.queries.views import NodeStatus


class Homes:
    """Which host holds each home, and whether its agent responds."""

    def __init__(self, name: str, gossip: GossipService, records: HostList, machine: Scheduler) -> None:
        self._name = name
        self._gossip = gossip
        self._records = records
        self._machine = machine

    def status(self, name: str) -> HomeStatus:
        state = self._gossip.state(name)
        if not state:
            node = self._machine.node_status(name)
            if node is not None:
                state = _remembered_state(node)
        return HomeStatus(state, self._records.holder(name))

    def states(self) -> dict[str, str]:
        """Return the gossip state of every home that requests must reach.

        A removed host's home is omitted unless its ledger still has work or an agent holds it. The same
        applies to a sleeping host.
        """
        states = {node.name: _remembered_state(node) for node in self._machine.nodes()}
        states.update(self._gossip.states())
        for name, host in self._records.removed().items():
            if host.has_work:
                states.setdefault(name, "left")
            elif states.get(name) not in REACHABLE_STATES:
                states.pop(name, None)
        for name in self._records.dormant():
            states.pop(name, None)
        return states

    def others(self) -> Targets:
        """Return the other homes. A sleeping host's home has no work, and `closed_ledgers` reads its history."""
        return _split_by_reachability(self._name, self.states().items())

    def all_others(self) -> list[str]:
        """Return the other homes, including those that no node waits for any more although they were not removed."""
        recorded = set(self._records.recorded_names()).difference(self._records.dormant())
        return sorted({*self.states(), *recorded} - {self._name})


class Hosts:
    """The status of each machine, regardless of the agent that responds under its name."""

    def __init__(self, name: str, homes: Homes, records: HostList, members: Members, machine: Scheduler) -> None:
        self._name = name
        self._homes = homes
        self._members = members
        self._machine = machine
        self.records = records
        self.current_name = members.current_name

    def status(self, name: str) -> HostStatus:
        record = self.records.power.off.get(name)
        sleep_state = "" if record is None else _sleep_state(record)
        is_removed = name in self.records.removed()
        return host_status(name, self._homes.status(name), is_removed=is_removed, sleep_state=sleep_state)

    def require_awake(self, name: str) -> None:
        """Raise HostUnreachable with advice if a host is switched off on purpose."""
        if self.status(name).is_asleep:
            raise HostUnreachable(name, self.records.power.describe_absence(name))

    def statuses(self) -> dict[str, HostStatus]:
        """Return all hosts. A removed host is included only while its home exists."""
        return {name: self.status(name) for name in (*self._homes.states(), *self.records.power.off)}

    def others(self) -> Targets:
        """Return the other hosts that have not been removed."""
        hosts = {name: host for name, host in self.statuses().items() if not host.is_removed}
        states = ((name, host.state) for name, host in hosts.items() if not host.is_asleep)
        sleeping = [name for name, host in hosts.items() if host.is_asleep]
        return _split_by_reachability(self._name, states)._replace(sleeping=sleeping)

    def copy_goal(self) -> Goal:
        """Return the hosts on which copies of content count, and those of them that are being drained."""
        agents = (self._name, *self._members.alive())
        hosts = frozenset(name for name in agents if self.records.holder(name) == name)
        hosts -= {name for name in hosts if self.records.power.is_leaving(name)}
        leaving = frozenset(node.name for node in self._machine.nodes() if node.report and node.report.draining)
        return Goal(hosts - self.records.unfit_for_storage(), leaving)


def _split_by_reachability(own_name: str, states: Iterable[tuple[str, str]]) -> Targets:
    is_reachable = {name: state in REACHABLE_STATES for name, state in states if name != own_name}
    reachable = [name for name in is_reachable if is_reachable[name]]
    return Targets(reachable, [name for name in is_reachable if not is_reachable[name]])


def _sleep_state(record: HostPower) -> str:
    if record.has_failed_to_start:  # The alert must not stop during each further attempt.
        return "failed"
    return "starting" if record.state is PowerState.STARTING else "asleep"


def _remembered_state(node: NodeStatus) -> str:
    """Return the scheduler's state for a node. One that was not seen since this agent started counts as failed."""
    return node.state.value if node.state.value in STATES else "failed"
