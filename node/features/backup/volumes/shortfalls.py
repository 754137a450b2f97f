"""List the volumes whose backups are impossible, failing or late."""

from typing import Literal, NamedTuple

from cluster.volume_backups import BackupState
from node.features.backup.volumes.catalogue import BackupCatalogue
from node.volumes.registry import UserVolume


class Shortfall(NamedTuple):
    """What is wrong with the backups of the volume `key`."""

    kind: Literal["impossible", "failing", "late"]
    key: str
    reason: str


def find(catalogue: BackupCatalogue) -> list[Shortfall]:
    """Return the shortfalls of the volumes whose hosts are running or asleep. The others need a restore instead."""
    present = {*catalogue.hosts(), *catalogue.asleep()}
    destinations = catalogue.other_hosts("")
    found = (
        _shortfall(catalogue, volume, has_other_host=any(host != volume.node for host in destinations))
        for volume in catalogue.registry.of("")
        if volume.node in present and volume.created
    )
    return [shortfall for shortfall in found if shortfall is not None]


def _shortfall(catalogue: BackupCatalogue, volume: UserVolume, *, has_other_host: bool) -> Shortfall | None:
    key = volume.key
    policy = None if catalogue.is_replaceable(key, volume.id) else catalogue.policies.get(key)
    if policy is None and not volume.needs_backups:
        return None
    if catalogue.is_opted_out(key):
        return None
    bucket = policy.s3_url if policy else catalogue.storage.get("default")
    if not (bucket or has_other_host or (policy and catalogue.unreachable_nodes(key))):
        return Shortfall("impossible", key, "no other host can store a backup")
    state = catalogue.state(key) if policy else BackupState.NONE
    if state is BackupState.FAILING:
        return Shortfall("failing", key, catalogue.error(key))
    if state is BackupState.LATE:
        return Shortfall("late", key, catalogue.note(key) or "no recent backup has finished")
    return None
