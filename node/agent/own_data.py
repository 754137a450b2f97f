"""Find the data of a used host that another key, node name or container network would make unusable.

`fofoca cluster create` and `join` use this before they write anything. The agent may be running, and all calls block.
"""

import time
from collections.abc import Iterator, Sequence
from typing import Any

from cluster.gossip.encryption import KeyRing
from cluster.store.replica import Record
from node.agent.data_directory import DataDirectory
from node.images.registry import allowed
from node.ledger.replacement import read_backup
from node.ledger.row_check import node_number
from node.peers.gossip_identity import GossipIdentity
from node.security.job_secrets import JobSecrets, SecretUnreadable
from node.security.secret_box import SecretBox
from node.store import stored_secrets
from node.store.cache_file import read_records, write_records
from node.store.credentials import CREDENTIALS
from node.store.kinds import Kind
from node.store.maintenance import decodable
from node.volumes.registry import VOLUMES
from scheduler import Scheduler, SchedulerConfig
from scheduler.queries.dependencies import Workload
from scheduler.reencryption import encrypted_files

_ENCRYPTED_KINDS: tuple[tuple[Kind[Any], str, str], ...] = (
    (stored_secrets.SECRETS, stored_secrets.PURPOSE, "secret"),
    (CREDENTIALS, stored_secrets.PURPOSE, "credential"),
    (allowed.REGISTRIES, allowed.PURPOSE, "the password for"),
)
"""Each kind of object with the purpose of its encryption and its name in messages."""


def unreadable_with(directory: DataDirectory, keys: Sequence[bytes]) -> list[str]:
    """Return the names of the objects and workloads whose secrets these keys cannot decrypt."""
    ring = KeyRing(*keys)
    labels = [label for _, label in _unreadable_objects(directory, ring)]
    secrets = JobSecrets(ring)
    for workload in _workloads(directory):
        if workload.spec.service is not None:
            continue  # The service is listed instead of its instances.
        try:
            for file in encrypted_files(workload.spec):
                secrets.decrypt(workload.owner, file)
        except SecretUnreadable:
            labels.append(workload.label)
    return list(dict.fromkeys(labels))


def discard_unreadable(directory: DataDirectory, keys: Sequence[bytes]) -> None:
    """Delete the objects that these keys cannot decrypt. They could replace the cluster's own of the same names."""
    if unreadable := {record.key: None for record, _ in _unreadable_objects(directory, KeyRing(*keys))}:
        write_records(directory.objects, unreadable)


def _unreadable_objects(directory: DataDirectory, ring: KeyRing) -> Iterator[tuple[Record, str]]:
    records = read_records(directory.objects)
    for kind, purpose, noun in _ENCRYPTED_KINDS:
        box = SecretBox(ring, purpose)
        for record, value in decodable(kind, records):
            if value.sealed and box.decrypt(value.sealed, kind.encrypted["sealed"](value)) is None:
                yield record, f"{noun} {record.name}"


def name_in_use(directory: DataDirectory) -> str:
    """Return the node name under which this host has volumes or workloads, or ""."""
    name = GossipIdentity("", directory.root).last().name
    volumes = decodable(VOLUMES, read_records(directory.objects))
    if name and (any(volume.node == name for _, volume in volumes) or _workloads(directory)):
        return name
    return ""


def has_workloads(directory: DataDirectory) -> bool:
    """Return whether this host has unfinished jobs, services, schedules or sites, whose containers may be running."""
    return bool(_workloads(directory))


def _workloads(directory: DataDirectory) -> list[Workload]:
    if not directory.ledger.exists():
        return []
    rows = read_backup(directory.ledger).rows
    name = GossipIdentity("", directory.root).last().name
    machine = Scheduler(SchedulerConfig(), name or "restored", node_number(rows), 1, 0)
    machine.restore(0.0, time.time(), rows)
    return list(machine.workloads())
