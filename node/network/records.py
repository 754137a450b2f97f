"""Crash-safe records of each container's addresses and ports, in one file per container.

A record is written before its container is created and removed after the container is gone. No address or port is
therefore allocated twice, and the rules can be rebuilt from the records. Empty marker files name the quarantined
addresses. Their modification time is the start of the quarantine.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import msgspec

from node.base import logs
from node.base.host.set_aside import set_aside_if_damaged
from node.network.pools import QUARANTINE_S, PortKey
from scheduler.model.task import AllocationId

QUARANTINE_PREFIX = "rest-"
DELETED_PREFIX = "gone-"

log = logs.get("network")


class Interface(msgspec.Struct, frozen=True):
    """One interface of a container. `network` is "" for the node's default network."""

    network: str
    host_end: str
    address: str
    address6: str
    mac: str


class PublishedPort(msgspec.Struct, frozen=True):
    """A host port that is forwarded to a container port."""

    protocol: str
    host_port: int
    port: int

    @property
    def key(self) -> PortKey:
        return self.protocol, self.host_port


class Attachment(msgspec.Struct, frozen=True):
    """The network resources of one container.

    `owner_mark` identifies its owner in the rules and is unique on the node.
    """

    name: str
    owner: str
    owner_mark: int
    interfaces: tuple[Interface, ...]
    ports: tuple[PublishedPort, ...] = ()
    open: bool = False
    rate_out: int = 0
    traffic_class: str = ""
    """The traffic class (MAJOR:MINOR) of packets that leave the bridge."""
    gang_size: int = 0
    """The number of tasks in the container's gang, or 0 if it is not in a gang."""
    members: tuple[str, ...] = ()
    """The containers that share this attachment, starting with `name`. Empty if it is not shared."""
    left: tuple[str, ...] = ()
    """Former members."""
    gang_nodes: tuple[str, ...] = ()
    """The gang's nodes in rank order."""
    internal: bool = False
    """Whether the container may not open connections to addresses outside the cluster."""

    @property
    def containers(self) -> tuple[str, ...]:
        return self.members or (self.name,)

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses, in interface order."""
        return tuple(each for one in self.interfaces for each in (one.address, one.address6) if each)

    def can_join(self, id_: AllocationId) -> bool:
        """Return whether a container may join this attachment.

        It must belong to the same gang and not be a later attempt.
        """
        known = [AllocationId.parse(each) for each in (*self.members, *self.left)]
        return bool(self.members) and known[0].job == id_.job and id_.index not in [each.index for each in known]


class AttachmentRecords:
    """The attachment records on disk. Containers are named `JOB.INDEX.ATTEMPT`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cleaner = ThreadPoolExecutor(max_workers=1, thread_name_prefix="network-records")
        directory.mkdir(parents=True, exist_ok=True)
        self.attachments = dict(self._read())
        self._names_by_address = {
            address: each.name for each in self.attachments.values() for address in each.addresses
        }

    def put(self, attachment: Attachment) -> None:
        """Write a record to disk, and then add it to the in-memory index."""
        path = self._directory / f"{attachment.name}.json"
        scratch = path.with_suffix(".tmp")
        scratch.write_bytes(msgspec.json.encode(attachment))
        os.replace(scratch, path)
        self.attachments[attachment.name] = attachment
        self._names_by_address.update(dict.fromkeys(attachment.addresses, attachment.name))

    def find_by_address(self, address: str) -> Attachment | None:
        return self.attachments.get(self._names_by_address.get(address, ""))

    def shrink(self, attachment: Attachment) -> None:
        """Store a record from which members or ports were removed.

        Write errors are ignored, since recovery repairs the record.
        """
        with suppress(OSError):
            self.put(attachment)
        self.attachments[attachment.name] = attachment

    def drop(self, name: str) -> None:
        """Remove a container's record and quarantine its addresses. Idempotent."""
        attachment = self.attachments.pop(name, None)
        if attachment is None:
            return
        for address in attachment.addresses:
            self._names_by_address.pop(address, None)
        with suppress(OSError):  # if the disk is full, the quarantine is only in memory
            for interface in attachment.interfaces:
                (self._directory / f"{QUARANTINE_PREFIX}{interface.address}").touch()
        # Rename now and unlink in the background. Unlinking takes milliseconds on file systems that discard freed
        # blocks.
        deleted_path = self._directory / f"{DELETED_PREFIX}{name}"
        with suppress(OSError):  # otherwise the next agent removes it
            (self._directory / f"{name}.json").rename(deleted_path)
            self._cleaner.submit(deleted_path.unlink, missing_ok=True)

    def quarantined(self) -> dict[str, float]:
        """Return the addresses that may not be reused yet, and until when (wall clock)."""
        now_s = time.time()
        return {
            path.name.removeprefix(QUARANTINE_PREFIX): until_s for path, until_s in self._markers() if until_s > now_s
        }

    def _markers(self) -> Iterator[tuple[Path, float]]:
        """Yield the marker file of each released address, and its expiry time."""
        for path in self._directory.glob(f"{QUARANTINE_PREFIX}*"):
            with suppress(FileNotFoundError):
                yield path, path.stat().st_mtime + QUARANTINE_S

    def _read(self) -> Iterator[tuple[str, Attachment]]:
        for path in (*self._directory.glob("*.tmp"), *self._directory.glob(f"{DELETED_PREFIX}*")):
            path.unlink()  # left over from a crash
        for path, until_s in self._markers():
            if until_s <= time.time():
                path.unlink(missing_ok=True)
        for path in self._directory.glob("*.json"):
            try:
                attachment = msgspec.json.decode(path.read_bytes(), type=Attachment)
            except msgspec.MsgspecError as error:
                # Files are not synced, so a power loss can leave new ones empty. Their containers are gone too.
                log.warning("cannot read a container's network record", path=str(path), why=str(error))
                set_aside_if_damaged(path, error)
            else:
                yield attachment.name, attachment
