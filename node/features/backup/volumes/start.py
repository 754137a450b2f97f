"""Start the backups of user volumes, and their automatic restores."""

from collections.abc import Mapping
from functools import partial

import trio

from cluster.volume_backups import BackupPolicy
from fofoca.routes import API
from node.agent.data_directory import DataDirectory
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.wiring import Wiring
from node.base import logs
from node.base.errors import ApiProblem, NodeError
from node.features.backup.volumes.automatic import AutomaticPolicies, hosts_needed
from node.features.backup.volumes.catalogue import BackupCatalogue
from node.features.backup.volumes.pause import Pauses
from node.features.backup.volumes.restic import Restic
from node.features.backup.volumes.runner import VolumeBackups
from node.operations.runner import Caller, Send
from node.security.tokens import Principal, Role
from node.volumes.names import user_volume_nodes

CHECK_S = 5.0
RETRY_S = 300.0

log = logs.get("backups")


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> BackupCatalogue:
    catalogue = _catalogue(wiring, base, parts)
    policies = AutomaticPolicies(catalogue, base.volumes, base.version)
    pauses = Pauses(catalogue.work / "frozen", base.runtime, parts.runner.freezer.set_frozen, parts.runner.may_write)
    backups = VolumeBackups(
        base.peers.name, catalogue, base.volumes, base.volume_transfers, base.runtime, pauses, policies
    )

    async def restore() -> None:
        await _restore_automatically(base, backups, wiring.send)

    wiring.host_tasks.extend([backups.run, policies.run, restore])
    wiring.needed_hosts.append(partial(hosts_needed, catalogue))
    wiring.duties.append(partial(_duties, catalogue))
    wiring.backups = backups
    wiring.api.add(VolumeBackups, backups)
    return catalogue


def _duties(catalogue: BackupCatalogue) -> dict[str, str]:
    hosts = (
        host
        for key, policy in catalogue.policies.items()
        if not (policy.is_automatic or catalogue.is_opted_out(key))
        for host in (catalogue.writer(key), *catalogue.nodes(key))
    )
    return dict.fromkeys(filter(None, hosts), "it has a volume with backups, or stores such backups")


def _catalogue(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> BackupCatalogue:
    def is_gone(host: str) -> bool:
        return host in base.hosts.removed() or not base.hosts.is_known(host)

    def is_cordoned(host: str) -> bool:
        status = parts.driver.machine.node_status(host)
        return status is not None and status.report is not None and not status.report.accepting

    def asleep() -> list[str]:
        off = [name for name, host in base.hosts.power.off.items() if not host.has_failed_to_start]
        return [name for name in user_volume_nodes(parts.driver.machine) if name in off] if off else []

    config = wiring.config
    volumes = base.volumes
    return BackupCatalogue(
        directory=DataDirectory(config.data_dir).backups,
        registry=volumes.registry,
        credentials=base.credentials,
        peers=base.peers,
        hosts=volumes.placement.hosts,
        is_gone=is_gone,
        is_cordoned=is_cordoned,
        restic_type=wiring.edges.program(Restic),
        emit=base.events.local.emit,
        diskless=base.hosts.unfit_for_storage,
        asleep=asleep,
        threshold_bytes=max(config.resources.low_disk_bytes, config.resources.reserve_disk_bytes),
    )


async def _restore_automatically(base: BaseParts, backups: VolumeBackups, send: Send) -> None:
    """Start a restore for each volume whose host has failed for longer than its policy allows.

    The first reachable host does this. The queue leader cannot, because it may be the failed host's failover agent.
    This needs high availability. Without a quorum to decide, both sides of a partition would restore.
    """
    catalogue = backups.catalogue
    is_wanted = trio.Event()

    def on_policies_changed(changes: Mapping[str, BackupPolicy | None]) -> None:
        if any(policy and policy.auto_restore_s for policy in changes.values()):
            is_wanted.set()

    catalogue.policies.subscribe(on_policies_changed)
    await is_wanted.wait()
    # The time is per volume and node, because a restored volume's new host can fail between two polls.
    due_s: dict[tuple[str, str], float] = {}
    while True:
        await trio.sleep(CHECK_S)
        # An agent that was stopped, as for an upgrade, has left. Its tasks still run and write to their volumes.
        stopped_hosts = [name for name, state in base.gossip.states().items() if state == "left"]
        now_s = trio.current_time()
        reachable = [*base.volumes.placement.hosts(), *stopped_hosts, *base.hosts.power.off]
        earlier_due_s = due_s
        due_s = {}
        for key, policy in catalogue.policies.items():
            node = base.volumes.registry.node_of(*key.split("/", 1))
            if policy.auto_restore_s and node and node not in reachable:
                due_s[key, node] = earlier_due_s.get((key, node), now_s + policy.auto_restore_s)
        if min(base.volumes.placement.hosts(), default="") != base.peers.name or not base.store.has_quorum_writes:
            continue
        restoring = {
            (operation.owner, operation.subject) for operation in base.operations.all() if not operation.is_finished
        }
        for key, node in [location for location, at_s in due_s.items() if at_s <= now_s]:
            owner, _, name = key.partition("/")
            due_s[key, node] = now_s + RETRY_S
            request = API.post("/v1/volume-restores", {"volumes": [name], "if_unavailable": True}, owner=owner)
            try:
                if (owner, name) not in restoring:
                    # As in any failover, the services start again even if the bounds for users have changed since.
                    await send(Caller(Principal(owner, Role.OPERATOR)), request)
            except (ApiProblem, NodeError) as error:
                log.warning("cannot restore a volume automatically", volume=key, why=str(error))
