"""Find the hosts that the cluster needs awake, whether or not they have tasks."""

from cluster.host_status import Condition
from cluster.replication.model import NO_STATUS, HostView
from cluster.replication.planner import MEMBERS
from cluster.replication.sleeping_hosts import hosts_for_etcd
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.wiring import Wiring
from node.driver.power_records import IN_USE_NOTE, NOTE_KEY
from node.ledger.managed_etcd.ha_status import HaStatusTable
from node.ledger.managed_etcd.high_availability import SLEEPY
from node.ledger.managed_etcd.ledger_location import ManagedLocator
from scheduler.model.power import PowerRequest, PowerState


class HostNeeds:
    """This node's view of the reasons that keep hosts awake."""

    def __init__(self, wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
        self._wiring = wiring
        self._base = base
        self._hosts = parts.hosts
        self._machine = parts.driver.machine
        self._locator = wiring.location
        self._power = base.hosts.power
        self._statuses = HaStatusTable(base.gossip)

    def needed(self) -> frozenset[str]:
        return frozenset(self.reasons())

    def reasons(self) -> dict[str, str]:
        """Return why each host must be awake."""
        records = self._base.hosts
        names = records.names()
        if self._base.version_monitor.is_upgrading():
            return dict.fromkeys(names, "the cluster is being upgraded")
        reasons = {**find() for find in self._wiring.needed_hosts}
        for name in names:
            note = self._base.gossip.state_of(name).get(NOTE_KEY)
            record = self._power.all.get(name)
            if note and (record is None or record.state is PowerState.AWAKE or note == IN_USE_NOTE.encode()):
                reasons[name] = note.decode(errors="replace")
            holder = records.holder(name)
            if holder not in ("", name) and self._base.gossip.state(name) == "alive":
                reasons[holder] = f"it manages the jobs of {name}"
        return reasons | self.duties() | dict.fromkeys(self._hosts_for_etcd(), "etcd needs it")

    def duties(self) -> dict[str, str]:
        """Return the reasons that also forbid a sleep by hand, because only an operator can move these duties."""
        return {**find() for find in self._wiring.duties}

    def costs(self) -> dict[str, int]:
        return self._machine.costs_of_staying_awake(self.duties())

    def _hosts_for_etcd(self) -> list[str]:
        if not isinstance(self._locator, ManagedLocator) or not self._locator.now.etcd:
            return []
        members = [name for name, _ in self._locator.now.members]
        lost = list(filter(self._is_lost, members))
        spares = self._spares(members) if len(members) - len(lost) < MEMBERS else ()
        return hosts_for_etcd(members, lost, spares)

    def _is_lost(self, member: str) -> bool:
        record = self._power.all.get(member)
        if record is not None and (record.request is PowerRequest.SLEEP or record.state is PowerState.FAILED):
            return True
        return self._hosts.status(member).condition in (Condition.FAILED, Condition.REMOVED)

    def _spares(self, members: list[str]) -> list[str]:
        """Return the hosts that could become members: the running ones, and then the cheapest sleeping ones."""
        hosts = self._statuses.hosts()
        running = [name for name, host in hosts.items() if self._may_join_without_boot(host)]
        running.sort(key=lambda name: (bool(hosts[name].ineligible_reason), name))
        off = [record for record in self._power.off.values() if record.state is not PowerState.FAILED]
        off = [record for record in off if not (record.is_cordoned or record.is_still_running)]
        costs = self.costs()
        off.sort(key=lambda host: (host.state is not PowerState.STARTING, costs.get(host.name, 0), host.since_unix_s))
        excluded = {*members, *self._base.hosts.unfit_for_etcd()}
        spares = dict.fromkeys((*running, *(record.name for record in off)))
        return [name for name in spares if name not in excluded]

    def _may_join_without_boot(self, host: HostView) -> bool:
        record = self._power.all.get(host.name)
        if record is not None and (record.state.may_be_off or record.request is PowerRequest.SLEEP):
            return False
        # The status of a host that has just woken can be missing, or still be the one from before its sleep.
        return host.alive and host.ineligible_reason in ("", NO_STATUS, SLEEPY)
