"""Track where this node's ledger belongs: in its local file, or in the etcd that the cluster's hosts run.

    locator = ManagedLocator(directory)        # loads the stored location without contacting other nodes
    locator.etcd                               # an EtcdAccess, or None for the local file
    etcd = await locator.wait_for_move(etcd)   # returns when the ledger must be migrated
    locator.client()                           # an etcd client that follows membership changes
    locator.mark_stored(etcd)                  # the migration is complete and can be published

Two accesses refer to the same etcd if their `cluster` is equal. Every node adopts the newest `LedgerLocation` that any
node has created, and persists it before acting on it. `cluster/replication` decides which hosts are members.
"""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from math import inf
from pathlib import Path
from weakref import WeakSet

import msgspec
import trio

from cluster.replication.model import LedgerLocation
from node.host.durable_file import write_durably
from node.ledger.etcd.client import EtcdAccess, EtcdClient, EtcdError
from node.ledger.home_record import is_same_location
from node.ledger.protocol import LedgerError

POLL_S = 0.3
REUSE_S = 120.0
"""How long a client for one member is reused. A member that accepts no new connections must be noticed."""
AUTHORITIES = "authorities.pem"
NODE_CERTIFICATE = "node.pem"
"""The file with the trusted authorities, and the file with this node's certificate and private key.

The certificate and key share a file, so that they are always replaced together.
"""


_decode = msgspec.json.Decoder(LedgerLocation).decode


class ManagedLocator:
    """One node's view of the ledger location. `directory` holds the stored location and the etcd certificates."""

    def __init__(
        self,
        directory: Path,
        update_certificates: Callable[[], object] = lambda: None,
        local_member: Mapping[str, str] | None = None,
    ) -> None:
        """Load the stored location. Raises LedgerError if it cannot be read.

        `update_certificates` is a blocking function that writes the certificates. `local_member` maps this node's
        name to its current client URL, which overrides the stored one after an address change.
        """
        self._directory = directory
        self._local_member = local_member or {}
        self._update_certificates = update_certificates
        self._path = directory / "place"
        self._changed = trio.Event()
        self._writing = trio.Lock()
        self._clients: WeakSet[EtcdClient] = WeakSet()
        self._idle_clients: dict[str, tuple[EtcdClient, float]] = {}
        """The clients for single members by URL, each with the time at which it expires."""
        self.now = LedgerLocation()
        self.stored_in: str | None = None
        """The ID of the etcd that has the whole ledger, "" for the local file, or None if that is not known."""
        self.reload()

    def reload(self) -> None:
        """Read the stored location, which a recovery in another process may have replaced. May raise LedgerError."""
        with suppress(FileNotFoundError):
            try:
                self.now = max(self.now, _decode(self._path.read_bytes()))
            except msgspec.DecodeError as error:
                raise LedgerError(
                    f"Cannot read {self._path} ({error}). Replace it with the same file from another node."
                ) from None

    @property
    def etcd(self) -> EtcdAccess | None:
        """The etcd where this node's ledger belongs, or None for the local file."""
        return self._access() if self.now.etcd else None

    @property
    def urls(self) -> dict[str, str]:
        """The members' client URLs by host."""
        return {name: self._local_member.get(name, url) for name, url in self.now.members}

    def _access(self, urls: Sequence[str] = ()) -> EtcdAccess:
        urls = urls or list(self.urls.values())
        ca_file = str(self._directory / AUTHORITIES)
        cert_file = str(self._directory / NODE_CERTIFICATE)
        return EtcdAccess(urls=tuple(urls), ca_file=ca_file, cert_file=cert_file, cluster=self.now.etcd)

    async def wait_for_move(self, current: EtcdAccess | None) -> EtcdAccess | None:
        """Wait until the ledger belongs somewhere other than `current`, and return the new location."""
        while is_same_location(current, self.etcd):
            await self.wait_for_change()
        return self.etcd

    async def wait_for_change(self) -> None:
        """Wait for any change of the location, the members or the migration state."""
        await self._changed.wait()

    def client(self) -> EtcdClient:
        """Return a client for the current etcd that follows membership changes. May raise LedgerError."""
        client = self.member_client()
        self._clients.add(client)
        return client

    def member_client(self, *urls: str) -> EtcdClient:
        """Return a client for the members at `urls`, or for the current members by default. May raise LedgerError."""
        try:
            return EtcdClient(self._access(urls))
        except OSError as error:
            raise LedgerError(f"Cannot load the etcd certificates in {self._directory}: {error}") from error

    @asynccontextmanager
    async def reused_client(self, url: str) -> AsyncIterator[EtcdClient]:
        """Lend a client for one member, whose connections stay open for the next caller. May raise LedgerError.

        Loading the certificates and connecting cost ten times as much as a call. Any exception discards the client.
        """
        await self.close_idle_clients(trio.current_time())
        if url in self._idle_clients:
            client, until_s = self._idle_clients.pop(url)
        else:
            client = self.member_client(url)
            until_s = trio.current_time() + REUSE_S
        is_reusable = False
        try:
            yield client
            is_reusable = url not in self._idle_clients and client.cluster == self.now.etcd
        finally:
            if is_reusable:
                self._idle_clients[url] = client, until_s
            else:
                await client.close()

    async def close_idle_clients(self, expired_at_s: float = inf) -> None:
        """Close the idle clients of `reused_client` that have expired by a time. By default, close all of them."""
        urls = [url for url, (_, until_s) in self._idle_clients.items() if until_s <= expired_at_s]
        with trio.CancelScope(shield=True):
            for client, _ in [self._idle_clients.pop(url) for url in urls]:
                await client.close()

    async def wait_until_serving(self, url: str) -> None:
        """Wait until a member can serve a read that requires a quorum."""
        async with self.member_client(url) as etcd:
            while True:
                with suppress(EtcdError):
                    await etcd.call("/v3/kv/range", {"key": b"\0"})
                    return
                await trio.sleep(POLL_S)

    def mark_stored(self, etcd: EtcdAccess | None) -> None:
        """Record that the whole ledger is stored at `etcd`, so that this can be published."""
        self.stored_in = etcd.cluster if etcd else ""
        self._wake()

    async def adopt(self, location: LedgerLocation) -> bool:
        """Persist and adopt a location if it is newer, and return whether it was. May raise OSError."""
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
        """Update the open clients with the current members and certificates."""
        self._idle_clients = {url: (client, -inf) for url, (client, _) in self._idle_clients.items()}
        for client in self._clients:
            if self.etcd is not None and client.cluster == self.now.etcd:
                client.update_access(self.etcd)
            else:
                client.reload_certificates()  # The ledger may still have to leave the former etcd.

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
