"""The file and the call that earlier releases use for each kind of cluster object."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cluster.store.replica import Replica
from node.agent.data_directory import DataDirectory
from node.backup.archive import ClusterBackup
from node.images.names import IMAGE_NAMES
from node.images.registry.allowed import REGISTRIES
from node.store import token_registry
from node.store.entries import E, EntryKind
from node.store.previous_release import EarlierFormat
from node.store.stored_secrets import SECRETS
from node.store.suspensions import SUSPENSIONS
from node.volumes.quotas import VOLUME_QUOTAS
from node.volumes.registry import VOLUMES


def _list_of(kind: EntryKind[Any], file: str, method: str) -> EarlierFormat:
    return EarlierFormat(kind.name, file, method, kind.read_list, kind.write_list)


EARLIER_FORMATS = (
    EarlierFormat(token_registry.KIND, "", "tokens.revoked", token_registry.read_map, token_registry.write_map),
    _list_of(SUSPENSIONS, "suspensions", "users.suspended"),
    _list_of(SECRETS, "stored-secrets", "secrets.sync"),
    _list_of(IMAGE_NAMES, "image_names", "image.names"),
    _list_of(REGISTRIES, "registries", "image.registries"),
    _list_of(VOLUMES, "volume-nodes", "volumes.tell"),
    _list_of(VOLUME_QUOTAS, "volume-rooms", "volumes.rooms"),
)


def backed_up_files(directory: DataDirectory) -> list[Path]:
    """Return the files that a cluster backup includes if they exist. Image names are useless without the images."""
    earlier = (each.file for each in EARLIER_FORMATS if each.file and each.kind != IMAGE_NAMES.name)
    return [directory.tokens, directory.homes, *(directory.root / name for name in earlier)]


def entries_in_backup(backup: ClusterBackup, kind: EntryKind[E]) -> list[E]:
    """Return the entries of one kind in a backup of any release, including tombstones."""
    replica = Replica()
    replica.merge((each for each in backup.objects if each.kind == kind.name), backup.unix_s)
    for earlier in EARLIER_FORMATS:
        if earlier.kind == kind.name and earlier.file in backup.files:
            replica.merge(earlier.read(backup.files[earlier.file]), backup.unix_s)
    return [entry for record in replica.records() for entry in kind.decode(record.value)]
