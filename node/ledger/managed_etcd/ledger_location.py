"""Says where this home's record belongs: in its own file, or in the etcd that the cluster's hosts run together.

    place = RecordPlace(folder)                what this node remembers, from before anybody can be asked
    place.etcd                                 EtcdAccess, or None for the file on this host
    etcd = await place.elsewhere(etcd)         returns when the record belongs elsewhere than that: then move it
    place.gateway()                            a client of that etcd, which follows its members as they are replaced
    place.settle(etcd)                         the whole record is there now, and nowhere else: the others may know

Two accesses lead to one etcd when their `cluster` is the same. All nodes keep the newest `Place` that any of them has
made, and write it down before they act on it. Which hosts are members is decided in member_planner.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from weakref import WeakSet

import msgspec
import trio

from node.base.host.durable_file import write_durably
from node.ledger.etcd.client import EtcdAccess, EtcdClient, EtcdError
from node.ledger.home_record import is_same_location
from node.ledger.protocol import LedgerError

POLL_S = 0.3
AUTHORITIES, NODE_CERTIFICATE = "authorities.pem", "node.pem"
"""Certificates that this node trusts, and its own with its secret key in one file: so one never comes without the
other."""


class LedgerLocation(msgspec.Struct, frozen=True, order=True, array_like=True):
    """Where the cluster keeps its homes' records. Of two, nodes keep the greater: the newer one."""

    version: int = 0
    etcd: str = ""
    """The id of an etcd that the cluster's hosts run, "" where each home has its own file."""
    members: tuple[tuple[str, str], ...] = ()
    """The nodes that are its members, and where each serves clients; without an etcd those of the former one."""
    asked: tuple[str, ...] = ()
    """The nodes that an operator wants to be members."""

    def successor(
        self, etcd: str = "", members: Mapping[str, str] | None = None, requested: Iterable[str] = ()
    ) -> LedgerLocation:
        """Return the next place, which takes this one's place everywhere."""
        version = max(self.version + 1, int(time.time()))
        return LedgerLocation(version, etcd, tuple(sorted((members or {}).items())), tuple(requested))

    def with_single_member(self, member: str) -> LedgerLocation:
        """Return the next place, where one member is left."""
        return self.successor(self.etcd, {member: dict(self.members)[member]}, self.asked)


_decode = msgspec.json.Decoder(LedgerLocation).decode


class ManagedLocator:
    """One node's knowledge of the place. `folder`: in its data directory; certificates for etcd lie in it, too."""

    def __init__(self, directory: Path, update_certificates: Callable[[], object] = lambda: None) -> None:
        """Read what is remembered; LedgerError where that can't be read. `certify` sees to certificates, and blocks."""
        self._directory = directory
        self._update_certificates = update_certificates
        self._path = directory / "place"
        self._changed = trio.Event()
        self._writing = trio.Lock()
        self._clients: WeakSet[EtcdClient] = WeakSet()
        self.now = LedgerLocation()
        self.stored_in: str | None = None
        """The id of the etcd that has the whole record, "" for the file; None while it is not known."""
        with suppress(FileNotFoundError):
            try:
                self.now = _decode(self._path.read_bytes())
            except msgspec.DecodeError as error:
                raise LedgerError(
                    f"Cannot read {self._path} ({error}). Replace it with the same file from another node."
                ) from None

    @property
    def etcd(self) -> EtcdAccess | None:
        """The etcd that this home's record belongs in; None: its own file."""
        return self._access() if self.now.etcd else None

    def _access(self, urls: Sequence[str] = ()) -> EtcdAccess:
        urls = urls or [url for _, url in self.now.members]
        ca_file, cert_file = (str(self._directory / name) for name in (AUTHORITIES, NODE_CERTIFICATE))
        return EtcdAccess(urls=tuple(urls), ca_file=ca_file, cert_file=cert_file, cluster=self.now.etcd)

    async def wait_for_move(self, current: EtcdAccess | None) -> EtcdAccess | None:
        """Wait until the record belongs elsewhere, and return where."""
        while is_same_location(current, self.etcd):
            await self.wait_for_change()
        return self.etcd

    async def wait_for_change(self) -> None:
        """Wait for any change, also of members only, or of where the record is."""
        await self._changed.wait()

    def client(self) -> EtcdClient:
        """Return a client of the etcd that the record belongs in, which follows its members. LedgerError."""
        client = self.member_client()
        self._clients.add(client)
        return client

    def member_client(self, *urls: str) -> EtcdClient:
        """Return a client of the members at these URLs only. LedgerError."""
        try:
            return EtcdClient(self._access(urls))
        except OSError as error:
            raise LedgerError(f"Cannot load the etcd certificates in {self._directory}: {error}") from error

    async def wait_until_serving(self, url: str) -> None:
        """Wait until a member answers what only most members together can."""
        etcd = self.member_client(url)
        try:
            while True:
                with suppress(EtcdError):
                    await etcd.call("/v3/kv/range", {"key": "AA=="})
                    return
                await trio.sleep(POLL_S)
        finally:
            await etcd.close()

    def mark_stored(self, etcd: EtcdAccess | None) -> None:
        """Note that the whole record is there, so that others may know."""
        self.stored_in = etcd.cluster if etcd else ""
        self._wake()

    async def adopt(self, location: LedgerLocation) -> bool:
        """Take a newer place, from another node or made here; it is written down first. OSError."""
        if location <= self.now:
            return False
        async with self._writing:
            if location <= self.now:
                return False
            await trio.to_thread.run_sync(self._write, location)
            former, self.now = self.now, location
        if location.etcd == former.etcd:
            self.refresh()
        self._wake()
        return True

    def _write(self, location: LedgerLocation) -> None:
        if location.etcd:
            self._update_certificates()
        self._directory.mkdir(mode=0o700, exist_ok=True)
        write_durably(self._path, msgspec.json.encode(location), 0o600)

    def refresh(self) -> None:
        """Have open clients use the present members and certificates."""
        for client in self._clients:
            if self.etcd is not None and client.cluster == self.now.etcd:
                client.update_access(self.etcd)

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
