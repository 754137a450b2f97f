"""Records each container's addresses and ports, one file each, which survive the agent's death at any moment.

A record is written before the container is made and removed after it is gone. So no address or port is given away
twice, and the rules can be made anew from the records. Empty files beside them are named after addresses that may not
be used again yet; their time stamps say since when.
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
from node.containers.network.pools import QUARANTINE_S, PortKey
from scheduler.model.task import AllocationId

QUARANTINE_PREFIX = "rest-"
DELETED_PREFIX = "gone-"

log = logs.get("network")


class Interface(msgspec.Struct, frozen=True):
    """One interface of a container; `network` is "" for the node's own one."""

    network: str
    host_end: str
    address: str
    address6: str
    mac: str


class PublishedPort(msgspec.Struct, frozen=True):
    """A port of the host that leads to a port of the container."""

    protocol: str
    host_port: int
    port: int

    @property
    def key(self) -> PortKey:
        return self.protocol, self.host_port


class Attachment(msgspec.Struct, frozen=True):
    """One container's part of the node's network. `owner_mark` stands for its owner in rules; unique on the node."""

    name: str
    owner: str
    owner_mark: int
    interfaces: tuple[Interface, ...]
    ports: tuple[PublishedPort, ...] = ()
    open: bool = False
    rate_out: int = 0
    traffic_class: str = ""
    """The class (MAJOR:MINOR) of what it sends beyond its bridge."""
    gang_size: int = 0
    """How many tasks its gang has; 0: it is in none."""
    members: tuple[str, ...] = ()
    """Containers that share it, first the one called `name`; empty: it belongs to a single container."""
    left: tuple[str, ...] = ()
    """Former members."""
    gang_nodes: tuple[str, ...] = ()
    """The nodes of its gang, in the order of its ranks."""

    @property
    def containers(self) -> tuple[str, ...]:
        return self.members or (self.name,)

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses, those of the first interface first."""
        return tuple(each for one in self.interfaces for each in (one.address, one.address6) if each)

    def can_join(self, id_: AllocationId) -> bool:
        """Whether a container may share it: only one of the same start of the same gang, not a later attempt."""
        known = [AllocationId.parse(each) for each in (*self.members, *self.left)]
        return bool(self.members) and known[0].job == id_.job and id_.index not in [each.index for each in known]


class AttachmentRecords:
    """The files. Names of containers are the agent's own, `JOB.INDEX.ATTEMPT`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cleaner = ThreadPoolExecutor(max_workers=1, thread_name_prefix="network-records")
        directory.mkdir(parents=True, exist_ok=True)
        self.attachments = dict(self._read())
        self._names_by_address = {
            address: each.name for each in self.attachments.values() for address in each.addresses
        }

    def put(self, attachment: Attachment) -> None:
        """Write a record, then use it."""
        path = self._directory / f"{attachment.name}.json"
        scratch = path.with_suffix(".tmp")
        scratch.write_bytes(msgspec.json.encode(attachment))
        os.replace(scratch, path)
        self.attachments[attachment.name] = attachment
        self._names_by_address.update(dict.fromkeys(attachment.addresses, attachment.name))

    def find_by_address(self, address: str) -> Attachment | None:
        return self.attachments.get(self._names_by_address.get(address, ""))

    def shrink(self, attachment: Attachment) -> None:
        """Remove members that are gone. If that can't be written, the next agent notices by itself."""
        with suppress(OSError):
            self.put(attachment)
        self.attachments[attachment.name] = attachment

    def drop(self, name: str) -> None:
        """Forget a container; its addresses rest from now on. Idempotent."""
        attachment = self.attachments.pop(name, None)
        if attachment is None:
            return
        for address in attachment.addresses:
            self._names_by_address.pop(address, None)
        with suppress(OSError):  # a full disk: the address rests only while this agent lives
            for interface in attachment.interfaces:
                (self._directory / f"{QUARANTINE_PREFIX}{interface.address}").touch()
        # Forgotten at once, removed in a moment: where a file system tells its disk of every freed block, that takes
        # milliseconds.
        deleted_path = self._directory / f"{DELETED_PREFIX}{name}"
        with suppress(OSError):  # the next agent removes it, because its container is gone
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
            path.unlink()  # the agent died while it wrote or removed this file
        for path, until_s in self._markers():
            if until_s <= time.time():
                path.unlink(missing_ok=True)
        for path in self._directory.glob("*.json"):
            try:
                attachment = msgspec.json.decode(path.read_bytes(), type=Attachment)
            except msgspec.MsgspecError as error:
                # Files are not synced, so a power loss leaves new ones empty. It leaves no container either.
                log.warning("cannot read a container's network record", path=str(path), why=str(error))
                set_aside_if_damaged(path, error)
            else:
                yield attachment.name, attachment
