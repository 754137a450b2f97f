"""Read the cluster's facts from this agent's components. Nothing here blocks or calls another node."""

import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, cast

import msgspec
import trio

from cluster.host_status import HostStatus
from cluster.problems.facts import (
    Facts,
    HaFacts,
    HostFacts,
    LocalFacts,
    LostVolume,
    Workload,
)
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.problems.local_facts import LocalFactsPublisher
from node.agent.subsystems.wiring import Wiring
from node.network.peer_networks import KEY as NETWORK_KEY
from node.network.remote.status import overlapping_nodes
from node.problems.problem_list import state_for_clients
from node.problems.receivers import Receivers
from node.volumes.names import unoffered_volumes
from scheduler.model.spec.files import UNAVAILABLE_LABEL
from scheduler.placement.requirements import FAILOVER_LABEL, HOMES_DIFFERENCE, volume_error_label
from scheduler.services.monitoring import is_paused


@dataclass(frozen=True)
class FactSources:
    wiring: Wiring
    base: BaseParts
    parts: SchedulerParts
    local: LocalFactsPublisher
    receivers: Receivers

    def gather(self) -> Facts:
        base, parts = self.base, self.parts
        statuses = parts.hosts.statuses()
        networks = {each.name: base.gossip.state_of(each.name).get(NETWORK_KEY, b"") for each in base.gossip.members()}
        services = self._services_by_state()
        local = self.local.of_all_agents()
        ha = HaFacts()
        if base.protection is not None:
            ha = msgspec.convert(base.protection.status(), HaFacts, from_attributes=True)
        facts = Facts(
            unix_s=time.time(),
            hosts=[self._host(name, status) for name, status in statuses.items() if not status.is_removed],
            local=local,
            ha=ha,
            overlapping_networks=overlapping_nodes(networks),
            unoffered_volumes=unoffered_volumes(parts.driver.machine, base.host_config.settings.volumes()),
            down_services=services["down"],
            unproven_services=services["unproven"],
            degraded_services=services["degraded"],
            failing_schedules=list(self._failing_schedules()),
            lost_volumes=list(self._lost_volumes(local)),
            receiver_errors=self.receivers.errors(),
        )
        for add_facts in self.wiring.fact_sources:
            facts = add_facts(facts)
        return facts

    def _host(self, name: str, status: HostStatus) -> HostFacts:
        state = status.state
        if status.is_running:
            state = "running"
        elif status.is_asleep and state != "failed":
            state = "asleep"
        power = self.base.hosts.power.all.get(name)
        facts = HostFacts(name=name, state=cast("Any", state), power_error=power.error if power else "")
        node = self.parts.driver.machine.node_status(name)
        if node is None or node.report is None:
            return facts
        report = node.report
        labels = dict(report.labels)
        if FAILOVER_LABEL in labels:
            return facts
        unavailable = filter(None, labels.get(UNAVAILABLE_LABEL, "").split(","))
        device_faults = [withdrawal.reason for withdrawal in report.withdrawals if not withdrawal.is_cordoned]
        if report.withdrawn and not report.withdrawals:
            device_faults = ["the reasons do not fit in its report"]
        return msgspec.structs.replace(
            facts,
            device_fault="; ".join(device_faults),
            trouble=report.trouble,
            is_unfit=report.is_unfit,
            is_suspect=bool(report.failing),
            volume_errors={volume: labels.get(volume_error_label(volume), "") for volume in unavailable},
            homes_difference=labels.get(HOMES_DIFFERENCE, ""),
        )

    def _services_by_state(self) -> dict[str, list[Workload]]:
        by_state = defaultdict(list)
        for view in self.parts.driver.machine.services("", trio.current_time()):
            service = view.service
            cause = service.update_failure if is_paused(service) else view.doing
            by_state[state_for_clients(view)].append(Workload(service.owner, service.name, cause))
        return by_state

    def _failing_schedules(self) -> Iterator[Workload]:
        for view in self.parts.driver.machine.schedules("", time.time()):
            schedule = view.schedule
            failures = [run.why for run in schedule.runs[-1:] if run.state in ("failed", "lost")]
            if (view.doing or failures) and not schedule.paused:
                yield Workload(schedule.owner, schedule.name, view.doing or failures[0])

    def _lost_volumes(self, local: dict[str, LocalFacts]) -> Iterator[LostVolume]:
        volumes = self.base.volumes.registry.of("")
        hosts = {node: self.parts.hosts.status(node) for node in {volume.node for volume in volumes}}
        missing = {(name, key) for name, facts in local.items() for key in facts.missing_volumes}
        for volume in volumes:
            host = hosts[volume.node]
            has_failed = host.state == "failed" and not host.is_removed
            is_missing = (volume.node, volume.key) in missing
            if host.is_removed or has_failed or is_missing:
                has_backup = self.wiring.backups.latest_unix_s(volume.key) is not None
                yield LostVolume(
                    Workload(volume.owner, volume.name, ""), volume.node, has_backup, has_failed, is_missing
                )
