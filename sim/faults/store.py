"""One simulated agent's replica of the cluster objects, with the store's own replication (cluster/store/repair.py).

Gossip of the digests is modelled: a node sees the current digest of each node that it can reach. The replica starts
from the ledger's entries, so it needs no disk of its own.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from cluster.store.repair import REPAIR_INTERVAL_S, PeerDigests, Sync, reply_to, start_exchange
from cluster.store.replica import Record, Replica
from scheduler.model.actions import ShareObjects
from scheduler.model.events import Event, ObjectsStored
from sim.kernel import Kernel


class SimulatedStore:
    """`peers` returns the stores of the other reachable agents by name. Call `stop` when the agent dies."""

    def __init__(
        self,
        kernel: Kernel,
        peers: Callable[[], Mapping[str, SimulatedStore]],
        send: Callable[[str, Any], None],
        post: Callable[[Event], None],
        unix_s: Callable[[], float],
    ) -> None:
        self.replica = Replica()
        self._kernel = kernel
        self._peers = peers
        self._send = send
        self._post = post
        self._unix_s = unix_s
        self._digests = PeerDigests()
        self._is_repairing = self._is_stopped = False

    def stop(self) -> None:
        self._is_stopped = True

    def share(self, action: ShareObjects) -> None:
        newer = self.merge(Record(*stored) for stored in action.objects)
        if newer and action.announce:
            self.announce(newer)

    def announce(self, records: Iterable[Record]) -> None:
        message = Sync(tuple(records))
        for name in self._peers():
            self._send(name, message)

    def on_message(self, sender: str, message: Sync) -> None:
        tables = defaultdict(list)
        for record in self.merge(message.records):
            tables[record.kind].append(record.value)
        for table, values in tables.items():
            self._post(ObjectsStored(table, tuple(values)))
        reply = reply_to(self.replica, message)
        if reply is not None:
            self._send(sender, reply)

    def merge(self, records: Iterable[Record]) -> list[Record]:
        newer = self.replica.merge(records, self._unix_s())
        if newer and not self._is_repairing:  # A world without objects needs no timers.
            self._is_repairing = True
            self._kernel.after(0.0, self._repair)
        return newer

    def _repair(self) -> None:
        if self._is_stopped:
            return
        peers = self._peers()
        for name, store in peers.items():
            self._digests.on_gossip(name, store.replica.digest)
        repair_peer = self._digests.choose(self._unix_s(), self.replica.digest, peers)
        if repair_peer:
            self._send(repair_peer, start_exchange(self.replica))
        self._kernel.after(REPAIR_INTERVAL_S, self._repair)
