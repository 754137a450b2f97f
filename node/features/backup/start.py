"""Start the backups of volumes and of the cluster's state, and report what they fail to protect."""

from functools import partial

import msgspec

from cluster.problems.facts import BackupShortfall, Facts, SnapshotFacts, Workload
from node.agent.data_directory import DataDirectory
from node.agent.earlier_formats import backed_up_files
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.hosts import FAILOVER_ONLY
from node.agent.subsystems.wiring import Wiring
from node.features.backup.collector import BackupCollector
from node.features.backup.creation import BackupCreator
from node.features.backup.snapshot_directory import SnapshotDirectory
from node.features.backup.snapshots import ClusterSnapshots
from node.features.backup.volumes import shortfalls
from node.features.backup.volumes import start as volumes
from node.features.backup.volumes.catalogue import BackupCatalogue


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    catalogue = volumes.start(wiring, base, parts)
    config, location = wiring.config, wiring.location
    directory = DataDirectory(config.data_dir)
    snapshots = ClusterSnapshots(
        directory=SnapshotDirectory(directory.snapshots),
        store=base.store,
        peers=base.peers,
        hosts=base.hosts,
        version=base.version,
        keys=base.gossip.key_ring,
        goal=parts.hosts.copy_goal,
        require_space=base.new_work.require_disk,
        repositories=catalogue.used_repositories,
    )
    collector = creator = None
    if base.protection is not None:
        assert parts.home.archive is not None
        place = base.protection.place
        collector = BackupCollector(config, backed_up_files(directory), base.store, location, base.peers, base.backups)
        creator = BackupCreator(
            collector,
            homes=lambda: {base.peers.name, *parts.homes.states()},
            ha_disabled=lambda: place.now.version > 0 and place.etcd is None,
            segments=parts.home.archive.segments,
        )

        async def run() -> None:
            await snapshots.run(creator)

        wiring.host_tasks.append(run)
        wiring.copiers.append(snapshots.replicator.hand_over)
    wiring.api.add_optional(BackupCollector, collector, FAILOVER_ONLY)
    wiring.api.add_optional(BackupCreator, creator, FAILOVER_ONLY)
    wiring.api.add(ClusterSnapshots, snapshots)
    wiring.fact_sources.append(partial(_add_facts, catalogue, snapshots))


def _add_facts(catalogue: BackupCatalogue, snapshots: ClusterSnapshots, facts: Facts) -> Facts:
    backups = [BackupShortfall(each.kind, _volume(each.key, each.reason)) for each in shortfalls.find(catalogue)]
    backups += [BackupShortfall("damaged", _volume(*damage)) for damage in catalogue.recent_damage().items()]
    status = snapshots.status()
    return msgspec.structs.replace(
        facts,
        backups=backups,
        snapshots=SnapshotFacts(has_other_copy=status.has_other_copy, failure=status.failure, is_late=status.is_late),
    )


def _volume(key: str, cause: str) -> Workload:
    owner, _, name = key.partition("/")
    return Workload(owner, name, cause)
