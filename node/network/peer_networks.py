"""Gossip this node's address and pools, and keep the routes, rules and address book in line with other nodes'."""

from collections.abc import Callable
from math import inf

import msgspec
import trio

from cluster import MemberChanged, StateChanged
from cluster.address_book import overlap
from cluster.gossip.errors import InvalidState
from node.base import logs
from node.network import known_cluster
from node.network.bridges import NetworkError
from node.network.container_network import SAVED_STATE_TTL_S, ContainerNetwork
from node.network.remote.exchanges import Exchanges
from node.network.remote.polling import Polling
from node.network.remote.status import NetworkStatus, decode_status
from node.network.routes import Routes, installed_routes, sync_routes, usable
from node.peers.rpc import Peers
from scheduler.services.instances import RETENTION_S

KEY = "net"
POOLS_MAX = 8
SETTLE_S = 0.1
RETRY_S = 1.0
EXPIRY_INTERVAL_S = 5.0
EPOCH_SHIFT = 20
"""The position of the boot epoch in the version of a status."""
RESYNC_INTERVAL_S = 30.0
"""The interval between attempts to install routes that have failed or that conflict with the host's own."""

log = logs.get("neighbours")


class PeerStatuses:
    """Decides how long a peer's last network status stays valid. This class performs no I/O.

    A status is absent from gossip while its agent starts, after a failover, and long after its agent has stopped. The
    peer's containers may run in all these cases, so the absence changes nothing.
    """

    def __init__(self) -> None:
        self.by_node: dict[str, NetworkStatus] = {}
        self._absent_since_s: dict[str, float] = {}
        """The nodes whose statuses are retained although gossip does not have them."""

    def on_status(self, node: str, status: NetworkStatus) -> list[str]:
        """Store a status. Drop and return the absent nodes whose pools it takes over."""
        self.by_node[node] = status
        self._absent_since_s.pop(node, None)
        if not status.routed:
            return []
        return self._drop_absent(lambda other: overlap(status.pools, self.by_node[other].pools))

    def on_absent(self, node: str, now_s: float) -> None:
        if node in self.by_node:
            self._absent_since_s.setdefault(node, now_s)

    def expire(self, now_s: float, is_removed: Callable[[str], bool]) -> list[str]:
        """Drop and return the absent nodes that were removed from the cluster, or have been absent for too long."""
        return self._drop_absent(lambda node: is_removed(node) or now_s - self._absent_since_s[node] >= RETENTION_S)

    def _drop_absent(self, is_obsolete: Callable[[str], bool]) -> list[str]:
        dropped = list(filter(is_obsolete, self._absent_since_s))
        for node in dropped:
            del self.by_node[node]
            del self._absent_since_s[node]
        return dropped


def pools_of(status: bytes) -> tuple[str, ...]:
    """Return the pools in a node's gossiped status, or none if it cannot be decoded."""
    try:
        return decode_status(status).pools
    except msgspec.MsgspecError:
        return ()


class PeerNetworks:
    def __init__(
        self,
        network: ContainerNetwork,
        peers: Peers,
        exchanges: Exchanges,
        publish: Callable[[str, bytes], None],
        address: str,
        *,
        boot_epoch: int,
    ) -> None:
        self._network = network
        self._name = peers.name
        self._exchanges = exchanges
        self._polling = Polling(network, peers)
        self._publish = publish
        self._address = address
        self._routed = network.routed
        self._version = boot_epoch << EPOCH_SHIFT
        self._statuses = PeerStatuses()
        self._needs_sync = True
        self._wake = trio.Event()
        self.routes = 0
        """The expected number of routes to other nodes' containers."""
        self._unrouted_pools = frozenset[str]()
        network.subscribe(self._on_containers_changed)

    def _on_containers_changed(self) -> None:
        if self._polling.statuses:
            self._version += 1
            self._wake.set()

    def start_exchanges(self) -> None:
        """Exchange addresses with the other nodes on demand. Raises NetworkError if the kernel has no packet queue."""
        self._exchanges.start(self._network.open_packet_queue())
        # After a reboot the book is empty, but silent peers still route to the former instances.
        for name in sorted(self._statuses.by_node):
            self._update_peer(name)
        self._wake.set()

    async def restore(self) -> None:
        """Continue with the statuses that the previous agent had. Call this before subscribing to gossip."""
        saved = await trio.to_thread.run_sync(self._read_statuses)
        saved.pop(self._name, None)
        for name, status in saved.items():
            self._statuses.on_status(name, status)
        for name in saved:
            self._statuses.on_absent(name, trio.current_time())

    def _read_statuses(self) -> dict[str, NetworkStatus]:
        """Return the saved statuses. Release 0.7 saved none, so the missing ones are derived from its routes."""
        statuses = known_cluster.read_statuses(self._network.directory)
        unsaved = {name: peer for name, peer in self._network.book.peers.copy().items() if name not in statuses}
        routes = installed_routes() if unsaved else {}
        for name, peer in unsaved.items():
            for pool in routes.keys() & peer.pools:
                statuses[name] = NetworkStatus(0, routes[pool], peer.pools, routed=True, can_exchange=True)
        return statuses

    # --- gossip

    def on_member(self, change: MemberChanged) -> None:
        if change.new is None:
            self._statuses.on_absent(change.member.name, trio.current_time())

    def on_state(self, change: StateChanged) -> None:
        if change.key != KEY or change.name == self._name:
            return
        if change.value is None:
            self._statuses.on_absent(change.name, trio.current_time())
        else:
            self.apply_status(change.name, change.value)

    def _forget(self, names: list[str]) -> None:
        for name in names:
            self._update_peer(name)
            self.request_sync()

    def apply_status(self, name: str, value: bytes) -> None:
        try:
            status = decode_status(value)
            usable(dict.fromkeys(status.pools, status.address))  # Raises ValueError for a malformed pool or address.
        except (msgspec.MsgspecError, ValueError) as error:
            log.warning("cannot decode a node's network status", node=name, why=str(error))
            return
        previous = self._statuses.by_node.get(name)
        self._forget(self._statuses.on_status(name, status))
        if previous is not None and previous.version >> EPOCH_SHIFT != status.version >> EPOCH_SHIFT:
            self._network.book.on_peer_restarted(name)
        if previous is None or previous.routing != status.routing:
            self._polling.forget(name)
            self._needs_sync = True
        self._update_peer(name)
        self._wake.set()

    def _update_peer(self, name: str) -> None:
        book = self._network.book
        status = self._statuses.by_node.get(name)
        if status is not None and status.routed and self._routed and book.accepts_pools(status.pools):
            is_polled = not status.can_exchange
            changed = book.set_peer(name, status.pools, is_polled=is_polled)
            if book.peers[name].host != status.address:
                book.set_host(name, status.address)
                changed = changed or [name]
            if is_polled:
                if name not in self._polling.statuses:
                    self._version += 1  # Changes may not have been counted.
                self._polling.statuses[name] = status
            else:
                self._polling.forget(name)
        else:
            changed = [name] if name in book.peers else []
            book.forget(name)
            self._polling.forget(name)
            self._exchanges.forget(name)
        try:
            self._network.commit_peers(changed)
        except (NetworkError, OSError) as error:
            log.error("cannot update the firewall rules for a node's containers", node=name, why=str(error))

    async def expire_statuses(self, is_removed: Callable[[str], bool]) -> None:
        """Drop the routes and rules of hosts that are no longer in the cluster. Runs until cancelled."""
        while True:
            await trio.sleep(EXPIRY_INTERVAL_S)
            self._forget(self._statuses.expire(trio.current_time(), is_removed))

    async def forget_departed_peers(self) -> None:
        """Remove the saved peers for which neither gossip nor the previous agent had a status."""
        await trio.sleep(SAVED_STATE_TTL_S)
        for name in sorted(self._network.book.peers.keys() - self._statuses.by_node.keys()):
            self._update_peer(name)
        self.request_sync()

    # --- main loop

    async def run(self) -> None:
        """Publish this node's network status and apply the statuses of other nodes. Runs until cancelled."""
        while True:
            self._wake = trio.Event()
            self._publish_status()
            if self._needs_sync:
                self._needs_sync = False
                await trio.to_thread.run_sync(self._sync_cluster)
            timeout_s = RESYNC_INTERVAL_S if self._needs_sync or self._unrouted_pools else inf
            if not await self._polling.poll():
                timeout_s = RETRY_S
            with trio.move_on_after(timeout_s) as waiting:
                await self._wake.wait()
            if waiting.cancelled_caught and self._unrouted_pools:
                self._needs_sync = True
            await trio.sleep(SETTLE_S)

    def request_sync(self) -> None:
        self._needs_sync = True
        self._wake.set()

    def _publish_status(self) -> None:
        pools = tuple(self._network.local_pools)
        status = NetworkStatus(self._version, self._address, pools, self._routed, can_exchange=self._routed)
        if self._polling.statuses:
            status = self._polling.with_owners(status)
        try:
            self._publish(KEY, msgspec.msgpack.encode(status))
        except InvalidState as error:
            log.error("cannot gossip this node's network status, remove labels to free space", why=str(error))

    def _sync_cluster(self) -> None:
        by_node = self._statuses.by_node.copy()
        try:
            known_cluster.write_statuses(self._network.directory, by_node)
        except OSError as error:
            log.warning("cannot save the other nodes' network statuses", why=str(error))
        statuses = by_node.values()
        routed = [status for status in statuses if status.routed and self._routed]
        pools = [pool for status in routed for pool in status.pools[:POOLS_MAX]]
        try:
            self._network.firewall.update_cluster(pools, {self._address, *(status.address for status in statuses)})
            if self._routed:
                self._sync_routes({pool: status.address for status in routed for pool in status.pools[:POOLS_MAX]})
        except NetworkError as error:
            self._needs_sync = True
            log.error("cannot apply the cluster's network state", why=str(error))

    def _sync_routes(self, wanted: Routes) -> None:
        installed = sync_routes(wanted)
        self.routes = len(installed)
        unrouted = frozenset(usable(wanted).keys() - installed.keys())
        if unrouted - self._unrouted_pools:
            log.warning("not routing to other nodes' address pools that overlap this host's networks", pools=unrouted)
        self._unrouted_pools = unrouted
