"""Crash-safe records of each container's addresses and ports, in one file per container.

A record is written before its container is created and removed after the container is gone. No address or port is
therefore allocated twice, and the rules can be rebuilt from the records. Marker files name the quarantined
addresses. Their modification time is the start of the quarantine, and their content is ignored.

A removed record becomes its address's marker, and an expired marker becomes a new record. Creating and deleting files
would cost more than the rest of a container's network setup.
"""

import errno
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster.address_book import PLAIN, Scope
from node.base import logs
from node.host.durable_file import closing_fd
from node.host.set_aside import set_aside_if_damaged
from node.network.pools import QUARANTINE_S, PortKey
from scheduler.model.layout import RANK_STRIDE
from scheduler.model.task import AllocationId

QUARANTINE_PREFIX = "rest-"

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
    gang_first_ranks: tuple[int, ...] = ()
    """The first rank on each of `gang_nodes`. Empty unless the gang is flexible."""
    gang_element: int | None = None
    """The array index of a gang in an array."""
    scope: Scope = PLAIN

    @property
    def containers(self) -> tuple[str, ...]:
        return self.members or (self.name,)

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses, in interface order."""
        return tuple(
            address for interface in self.interfaces for address in (interface.address, interface.address6) if address
        )

    def can_join(self, id_: AllocationId) -> bool:
        """Return whether a container may join this attachment.

        It must belong to the same gang and not be a later attempt.
        """
        member_ids = [AllocationId.parse(member) for member in (*self.members, *self.left)]
        return (
            bool(self.members)
            and member_ids[0].job == id_.job
            and self.gang_element in (None, id_.index % RANK_STRIDE)
            and id_.index not in [allocation_id.index for allocation_id in member_ids]
        )


class AttachmentRecords:
    """The attachment records on disk. Containers are named `JOB.INDEX.ATTEMPT`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._released: dict[str, float] = {}
        """The addresses whose markers this object has written, with the end of their quarantine, oldest first."""
        directory.mkdir(parents=True, exist_ok=True)
        self.attachments = dict(self._read())
        self._names_by_address = {
            address: attachment.name for attachment in self.attachments.values() for address in attachment.addresses
        }

    def put(self, attachment: Attachment) -> None:
        """Write a record to disk, and then add it to the in-memory index."""
        path = f"{self._directory}/{attachment.name}"
        scratch = self._take_marker(attachment.interfaces[0].address) or f"{path}.tmp"
        content = msgspec.json.encode(attachment)
        with closing_fd(os.open(scratch, os.O_WRONLY | os.O_CREAT, 0o600)) as file:
            if os.write(file, content) < len(content):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), scratch)
            os.ftruncate(file, len(content))
        os.replace(scratch, f"{path}.json")
        self.attachments[attachment.name] = attachment
        self._names_by_address.update(dict.fromkeys(attachment.addresses, attachment.name))

    def _take_marker(self, address: str) -> str | None:
        """Return the path of a marker that is not needed once `address` is allocated, if there is one."""
        if address not in self._released:
            address = next(iter(self._released), "")
            if not address or self._released[address] > time.time():
                return None
        del self._released[address]
        return self._marker_path(address)

    def _marker_path(self, address: str) -> str:
        return f"{self._directory}/{QUARANTINE_PREFIX}{address}"

    def find_by_address(self, address: str) -> Attachment | None:
        return self.attachments.get(self._names_by_address.get(address, ""))

    def shrink(self, attachment: Attachment) -> None:
        """Store a record from which members or ports were removed, or to which its scope was added.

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
        first_address, *other_addresses = (interface.address for interface in attachment.interfaces)
        with suppress(OSError):  # if the disk is full, the quarantine is only in memory
            for address in other_addresses:
                Path(self._marker_path(address)).touch()
        path = f"{self._directory}/{name}.json"
        with suppress(OSError):  # otherwise the next agent removes it
            os.utime(path)
            os.replace(path, self._marker_path(first_address))
            self._released[first_address] = time.time() + QUARANTINE_S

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
        for path in self._directory.glob("*.tmp"):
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
                continue
            if attachment.name == path.stem:
                yield attachment.name, attachment
            else:
                path.unlink()  # A power loss has left a reused file with its former content.
