"""Give each volume of this node an automatic backup policy, and remove those of deleted volumes."""

import time

import trio
from msgspec.structs import replace

from cluster import automatic_backups as rules
from cluster.automatic_backups import Fate
from cluster.volume_backups import BackupPolicy, is_verification_due
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import NodeError
from node.features.backup.volumes.catalogue import BackupCatalogue
from node.features.backup.volumes.maintenance import Maintenance
from node.volumes.registry import UserVolume
from node.volumes.user_volumes import UserVolumes
from scheduler.model.cluster_version import ActiveVersion

CHECK_S = 10.0

log = logs.get("backups")


class AutomaticPolicies:
    """Creates and removes policies. `VolumeBackups` makes their backups, like those of any other policy."""

    def __init__(self, catalogue: BackupCatalogue, volumes: UserVolumes, version: ActiveVersion) -> None:
        self._catalogue = catalogue
        self._volumes = volumes
        self._version = version
        self._due_s: dict[tuple[str, str], float] = {}
        """When each local volume without a policy gets one, by its key and ID."""
        self._has_volumes = trio.Event()
        volumes.registry.table.subscribe(lambda changes: self._has_volumes.set() if changes else None)

    async def run(self) -> None:
        await self._has_volumes.wait()
        while True:
            await aligned_sleep(CHECK_S)
            if not (self._version.allows(rules.SINCE) and self._volumes.has_disk):
                continue
            # A host that has just returned must not overwrite the policies that users have set meanwhile.
            if (self._due_volumes() or self._due_policies()) and await self._volumes.registry.store.refresh():
                await self._reconcile()

    async def _reconcile(self) -> None:
        for key in self._due_policies():
            try:
                await self._apply_fate(key)
            except (NodeError, OSError) as error:
                log.warning("cannot expire the backups of a deleted volume", volume=key, why=str(error))
        for volume in self._due_volumes():
            try:
                await self.add(volume)
            except NodeError as error:
                log.warning("cannot schedule the automatic backups of a volume", volume=volume.key, why=str(error))

    async def add(self, volume: UserVolume) -> None:
        """Create a local volume's policy, unless it has one or cannot have one. Raises NodeError."""
        if self._version.allows(rules.SINCE) and self._lacks_policy(volume):
            await self._catalogue.set_automatic_policy(volume.key, volume.id)

    def _lacks_policy(self, volume: UserVolume) -> bool:
        if not (volume.created and volume.id and self._catalogue.is_replaceable(volume.key, volume.id)):
            return False
        is_used_again = bool(volume.former_name and self._volumes.users(volume.owner, volume.name))
        if not (volume.needs_backups or is_used_again):
            return False
        return bool(self._catalogue.storage.get("default") or self._catalogue.other_hosts(volume.node))

    def _due_volumes(self) -> list[UserVolume]:
        now_s = trio.current_time()
        local = (volume for volume in self._volumes.registry.table.entries() if volume.node == self._catalogue.node)
        lacking = {(volume.key, volume.id): volume for volume in local if self._lacks_policy(volume)}
        self._due_s = {identity: self._due_s.get(identity, now_s + rules.FIRST_S) for identity in lacking}
        return [volume for identity, volume in lacking.items() if self._due_s[identity] <= now_s]

    def _due_policies(self) -> list[str]:
        return [key for key, _ in self._catalogue.policies.items() if self._fate(key) is not Fate.UNCHANGED]

    def _fate(self, key: str) -> Fate:
        catalogue = self._catalogue
        policy = catalogue.policies.get(key)
        if policy is None:
            return Fate.UNCHANGED
        is_deleted = catalogue.is_deleted(key)
        if not (is_deleted or policy.deleted_unix_s) or catalogue.steward(key) != catalogue.node:
            return Fate.UNCHANGED
        if not policy.is_automatic:
            # An opt-out ends with its volume. It would otherwise leave the next one of that name without backups.
            return Fate.REMOVE if is_deleted and catalogue.is_opted_out(key) else Fate.UNCHANGED
        status = catalogue.status(key)
        fate = rules.fate(policy, status, time.time(), is_deleted=is_deleted, is_short=bool(catalogue.shortage(key)))
        if fate is Fate.REMOVE and catalogue.unreachable_nodes(key, includes_retired=True):
            return Fate.UNCHANGED  # Nothing would delete the files on that host later.
        if fate is Fate.REMOVE and self._awaits_successor(key, policy):
            return Fate.UNCHANGED
        return fate

    def _awaits_successor(self, key: str, policy: BackupPolicy) -> bool:
        """Return whether a volume has changed its storage, and has no backup in the new one yet."""
        catalogue = self._catalogue
        return any(
            not (catalogue.latest(other_key) or catalogue.is_deleted(other_key) or catalogue.is_opted_out(other_key))
            for other_key, other in catalogue.policies.items()
            if other.volume_id == policy.volume_id and other_key != key
        )

    async def _apply_fate(self, key: str) -> None:
        catalogue = self._catalogue
        fate = self._fate(key)
        policy = catalogue.require(key)
        if fate is Fate.REMOVE:
            if policy.is_automatic and policy.s3_url:
                await Maintenance(catalogue, key).empty_buckets()
            if catalogue.policies.get(key) == policy:
                await catalogue.remove(key)
        elif fate is not Fate.UNCHANGED:
            marked = replace(policy, deleted_unix_s=time.time() if fate is Fate.START_EXPIRY else 0.0)
            await catalogue.policies.update(key, lambda stored: marked if stored == policy else stored)


def hosts_needed(catalogue: BackupCatalogue) -> dict[str, str]:
    """Return why automatic backups need hosts awake now. Between two backups, their hosts can sleep."""
    reasons: dict[str, str] = {}
    running = set(catalogue.hosts())
    present = running.union(catalogue.asleep())
    for key, policy in catalogue.policies.items():
        if not policy.is_automatic or catalogue.is_deleted(key):
            continue
        node = catalogue.writer(key)
        if node not in present:
            reasons |= dict.fromkeys(catalogue.nodes(key), "it stores the backup of an unavailable volume")
        elif _has_work(catalogue, key, policy):
            others = catalogue.other_hosts(node)
            holders = [holder for holder in catalogue.nodes(key) if holder in others]
            if not (holders or policy.s3_url):
                holders = sorted(others, key=lambda host: (host not in running, host))[:1]
            if holders or policy.s3_url:
                reasons |= dict.fromkeys((node, *holders), "the backup of a volume is due")
    return reasons


def _has_work(catalogue: BackupCatalogue, key: str, policy: BackupPolicy) -> bool:
    status = catalogue.status(key)
    if rules.is_due(policy, status, time.time(), is_exposed=catalogue.is_exposed(key)):
        return True
    return is_verification_due(status, time.time(), rules.VERIFY_S)
