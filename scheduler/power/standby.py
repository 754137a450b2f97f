"""Show the power records in the cluster view, so that placement and the queue can plan with sleeping hosts.

A *standby* host cannot accept tasks now, but will if a job needs it. It counts for the question whether a job can ever
run, and the queue reserves it from the time at which it could be ready.
"""

from collections.abc import Collection, Mapping
from math import inf
from statistics import median

from scheduler.model.allocated import GPU
from scheduler.model.power import HostPower, PowerRequest, PowerState
from scheduler.model.settings import Partition
from scheduler.placement.fit import first_unmet
from scheduler.placement.node import Node
from scheduler.settings.shared import Component, Shared

ASSUMED_BOOT_S = 180.0
"""The boot time of hosts before any has been measured."""
ARRIVAL_S = 30.0
"""How long an awake host stays on standby while its first report is on the way."""
READY_STEP_S = 10.0
"""The precision of a sleeping host's ready time. Each change of that time causes a scheduling pass."""


class Standby(Component):
    """The power records as this node has last read them."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self.records: Mapping[str, HostPower] = {}
        self.typical_boot_s = ASSUMED_BOOT_S

    def on_records(self, now: float, records: Mapping[str, HostPower]) -> None:
        old, self.records = self.records, dict(records)
        for name in sorted(old.keys() - records.keys()):
            self._view.set_power(HostPower(name))
            self._view.set_ready(name, inf)
        for name, record in records.items():
            if record != old.get(name):
                self._view.set_power(record)
                self._update_ready(now, record)
        measured = [record.boot_s for record in records.values() if record.boot_s]
        self.typical_boot_s = median(measured) if measured else ASSUMED_BOOT_S

    def refresh_ready_times(self, now: float) -> None:
        for record in self.records.values():
            self._update_ready(now, record)

    def refresh(self, now: float, needed: Collection[str], global_instances: Mapping[str, int]) -> None:
        """Update the ready times, and mark the hosts that must stay awake.

        `global_instances` counts the instances of global services on each host. They do not keep a host awake.
        """
        self.refresh_ready_times(now)
        is_enabled = self._settings.power.enabled
        for node in self._view.nodes():
            may_sleep = is_enabled and node.name not in needed and not self.is_excluded(node)
            self._view.set_idle_containers(node, global_instances.get(node.name, 0) if may_sleep else None)

    def is_excluded(self, node: Node) -> bool:
        """Return whether the setting excludes a host from automatic sleep."""
        setting = self._settings.power
        if node.name in setting.excluded_nodes or self.is_kept_as_leader(node):
            return True
        for name in setting.excluded_partitions:
            partition = self._settings.get(Partition, name)
            if partition is not None and first_unmet(partition.constraints, node.labels) is None:
                return True
        return False

    def is_kept_as_leader(self, node: Node) -> bool:
        return self._settings.power.keep_leader and node.name == self._view.leader

    def costs(self, needed: Collection[str]) -> dict[str, int]:
        """Return the cost of keeping each host awake, which grows with its GPUs. Hosts that never sleep have none."""
        nodes = (node for node in self._view.nodes() if self._settings.power.enabled and node.name not in needed)
        return {node.name: 1 + node.largest.get(GPU) for node in nodes if not self.is_excluded(node)}

    def boot_s(self, name: str) -> float:
        record = self.records.get(name)
        return record.boot_s if record is not None and record.boot_s else self.typical_boot_s

    def _update_ready(self, now: float, record: HostPower) -> None:
        node = self._view.get(record.name)
        if node is None:
            return
        ready_s = self._ready_s(now, record, node)
        if node.ready_s != ready_s and not ready_s <= node.ready_s <= ready_s + READY_STEP_S:
            self._view.set_ready(record.name, ready_s + READY_STEP_S)

    def _ready_s(self, now: float, record: HostPower, node: Node) -> float:
        """Return when a host could accept tasks if a job needed it now, or infinity if it is not on standby."""
        elapsed_s = max(0.0, self._wall.unix_s(now) - record.since_unix_s)
        if record.state is PowerState.AWAKE and (node.usable or elapsed_s > ARRIVAL_S):
            return inf
        if record.state is PowerState.DRAINING:
            return now if record.request is PowerRequest.NONE else inf
        if record.report is None or record.is_cordoned or record.has_failed_to_start or record.is_still_running:
            return inf
        if record.state is PowerState.AWAKE:
            is_cordoned = node.report is not None and bool(node.report.draining or node.report.closed_for[0])
            return inf if is_cordoned else now
        boot_s = self.boot_s(record.name)
        if record.state is PowerState.STARTING:
            return now + abs(boot_s - elapsed_s)  # The later a host is, the less a job should rely on it.
        if not self._settings.power.enabled and record.request is not PowerRequest.REBOOT:
            return inf
        if record.state is PowerState.DRAINED and record.request is PowerRequest.NONE:
            return now
        stop_s = 0.0 if record.state is PowerState.ASLEEP else max(0.0, record.stop_timeout_s - elapsed_s)
        return now + stop_s + boot_s
