"""Anti-entropy: join the cluster, synchronize the full table with individual members, and retry failed ones.

This module tracks the synchronizations in progress and the attempts to reach seeds and failed members. Received records
go to `MemberStateMachine` and the state store. Probes and suspicions are handled elsewhere.

The design follows Demers et al. 1987 and Scuttlebutt. Fofoca adds bucketed digests, so that comparing equal tables
costs one small frame at any cluster size.

    client                                        server
    Compare(me, digests of k buckets)        ->
                                             <-   Differences(me, k, buckets, (id, digest) of their members)
    Exchange(records, wanted ids)            ->   (only if something differs, on a separate stream)
                                             <-   Records(records, more)
"""

from collections.abc import Iterable
from typing import Final

from cluster.gossip import wire
from cluster.gossip.config import FRAME_BYTES_MAX
from cluster.gossip.core import Core
from cluster.gossip.effects import StateChanged
from cluster.gossip.errors import BadPacket
from cluster.gossip.member_state import MemberStateMachine
from cluster.gossip.membership import Address, MemberEntry
from cluster.gossip.wire import Status

MEMBERS_PER_BUCKET: Final = 8
SYNCS_MAX: Final = 8
JOIN_SYNCS: Final = 2
CONTACTS_PER_ATTEMPT: Final = 3
QUIET_S: Final = 1.0  # Tables that are unchanged for this long should be equal.
FORWARDED_RECORDS_MAX: Final = 16
"""A node that receives more records than this is catching up, and does not forward state that the others have."""
CATCH_UP_S: Final = 3.0
RECORDS_BYTES_MAX: Final = FRAME_BYTES_MAX - 4096
# Estimates of the encoded sizes, without the entries' values.
RECORD_OVERHEAD_BYTES: Final = 160
ENTRY_OVERHEAD_BYTES: Final = 48


class _Sync:
    """A synchronization that this node initiated."""

    __slots__ = ("address", "name")

    def __init__(self, address: Address, name: str) -> None:
        self.address = address
        self.name = name


class AntiEntropy:
    """Synchronizes member tables, and contacts seeds and failed members."""

    def __init__(
        self, core: Core, membership: MemberStateMachine, seeds: Iterable[Address], known_peers: Iterable[Address]
    ) -> None:
        self._core = core
        self._membership = membership
        self._contacts = self._without_self([*seeds, *known_peers])
        self._syncs: dict[int, _Sync] = {}
        self._stream_count = 0
        self._joined: set[str] = set()
        self._backoff_s = core.config.rejoin_min_s
        self._last_hint_s = -QUIET_S
        self._may_catch_up = True

    @property
    def joined(self) -> bool:
        """Whether this node has synchronized with enough members to complete its join."""
        return len(self._joined) >= min(JOIN_SYNCS, len(self._core.table.live))

    @property
    def has_synchronized(self) -> bool:
        """Whether this node has completed a synchronization with any agent, even one that cannot be a member."""
        return bool(self._joined)

    def _without_self(self, contacts: Iterable[Address]) -> list[Address]:
        return [address for address in dict.fromkeys(contacts) if address != self._core.identity.address]

    def join(self, contacts: Iterable[Address]) -> None:
        self._contacts = self._without_self(contacts)
        self._backoff_s = self._core.config.rejoin_min_s
        for address in self._core.rng.sample(self._contacts, min(CONTACTS_PER_ATTEMPT, len(self._contacts))):
            self._open(address, name="")

    def start(self) -> None:
        core = self._core
        self._rejoin()
        core.timers.at(core.now_s + core.rng.random() * core.config.sync_interval_s, self._tick)

    # -- Scheduling synchronizations

    def _tick(self) -> None:
        core = self._core
        core.timers.at(core.now_s + core.config.sync_interval_s * core.rng.uniform(0.95, 1.05), self._tick)
        for entry in core.table.sample(core.rng, 1):
            self._open(entry.address, entry.name)

    def _catch_up(self, wait_s: float, members: int) -> None:
        """Synchronize at doubling intervals after joining a large cluster, and restart while the cluster grows.

        Nodes that start together miss some of each other's rumours, and a large cluster's table is never stable enough
        for a digest hint.
        """
        core = self._core
        for entry in core.table.sample(core.rng, 1):
            self._open(entry.address, entry.name)
        wait_s = CATCH_UP_S if len(core.table) > members else 2 * wait_s
        if wait_s < core.config.sync_interval_s:
            core.timers.at(core.now_s + wait_s, self._catch_up, wait_s, len(core.table))

    def on_digest_hint(self, digest: int, sender: MemberEntry | None) -> None:
        """Synchronize with the sender of a ping if its digest differs although the local table has been stable."""
        core = self._core
        if sender is None or digest == core.buckets.root & 0xFFFFFFFF:
            return
        now_s = core.now_s
        if now_s - core.changed_s > QUIET_S and now_s - self._last_hint_s > QUIET_S:
            self._last_hint_s = now_s
            self._open(sender.address, sender.name)

    def _rejoin(self) -> None:
        core = self._core
        unreachable = [address for address in self._contacts if not self._is_live(address)]
        unreachable += [entry.address for entry in core.table.failed.values() if not self._is_live(entry.address)]
        if not self.joined:
            unsynced_members = [entry for entry in core.table.live if entry.name not in self._joined]
            for entry in core.rng.sample(unsynced_members, min(1, len(unsynced_members))):
                self._open(entry.address, entry.name)
        if not core.table.live:
            for address in core.rng.sample(unreachable, min(CONTACTS_PER_ATTEMPT, len(unreachable))):
                self._open(address, name="")
        elif unreachable:
            self._open(core.rng.choice(unreachable), name="")
        if self._may_catch_up and self._contacts and len(core.table) > core.config.direct_peers:
            self._may_catch_up = False
            core.timers.at(core.now_s + CATCH_UP_S, self._catch_up, CATCH_UP_S, len(core.table))
        if not unreachable and self.joined:
            self._backoff_s = core.config.rejoin_max_s
        core.timers.at(core.now_s + self._backoff_s * core.rng.uniform(0.75, 1.25), self._rejoin)
        self._backoff_s = min(self._backoff_s * 2, core.config.rejoin_max_s)

    def _is_live(self, address: Address) -> bool:
        entry = self._core.table.by_address(address)
        return entry is not None and entry.live

    def _open(self, address: Address, name: str) -> None:
        core = self._core
        if len(self._syncs) >= SYNCS_MAX or any(sync.address == address for sync in self._syncs.values()):
            return
        bucket_count = 1
        while bucket_count * MEMBERS_PER_BUCKET < len(core.table) and bucket_count < core.buckets.COUNT:
            bucket_count *= 2
        core.counters.syncs += 1
        self._request(_Sync(address, name), wire.Compare(core.alive, core.buckets.fold(bucket_count)))

    def _request(self, sync: _Sync, frame: wire.Frame) -> None:
        core = self._core
        self._stream_count += 1
        stream_id = self._stream_count * 2  # The prober uses the odd IDs.
        self._syncs[stream_id] = sync
        entry = core.table.get(sync.name)
        core.open_stream(stream_id, sync.address, frame, entry, core.config.stream_timeout_s)

    # -- Server side

    def handle_request(self, frame: wire.Compare | wire.Exchange) -> wire.Frame:
        if isinstance(frame, wire.Exchange):
            records, more = self._records(frame.wanted)
            self._merge(frame.records, source="")
            return wire.Records(records, more)
        core = self._core
        count = len(frame.buckets)
        if count & (count - 1):
            raise BadPacket("malformed", f"bucket count {count} is not a power of two")
        # An agent that cannot be a member learns only this node's versions.
        local = core.buckets.fold(count) if self._membership.accepts(frame.me) else frame.buckets
        differing = {index for index in range(count) if local[index] != frame.buckets[index]}
        reply = wire.Differences(
            core.alive, count, tuple(sorted(differing)), tuple(core.buckets.members(count, differing))
        )
        self._membership.apply(frame.me, frame.me.name)
        return reply

    # -- Client side

    def owns_stream(self, stream_id: int) -> bool:
        return stream_id in self._syncs

    def on_stream_reply(self, stream_id: int, frame: wire.Frame) -> None:
        sync = self._syncs.pop(stream_id)
        if isinstance(frame, wire.Differences):
            self._compare(sync, frame)
        elif isinstance(frame, wire.Records):
            self._merge(frame.records, sync.name, forward_state=len(frame.records) <= FORWARDED_RECORDS_MAX)
            self._done(sync)
            if frame.more:
                self._open(sync.address, sync.name)

    def on_stream_failed(self, stream_id: int) -> None:
        """Abandon a synchronization. A later one will repair the table."""
        self._syncs.pop(stream_id)
        self._core.counters.sync_failures += 1

    def _compare(self, sync: _Sync, frame: wire.Differences) -> None:
        core = self._core
        sync.name = frame.me.name
        self._membership.apply(frame.me, frame.me.name)
        if frame.count & (frame.count - 1):
            raise BadPacket("malformed", f"bucket count {frame.count} is not a power of two")
        peer_digests = dict(frame.members)
        local_digests = dict(core.buckets.members(frame.count, set(frame.buckets)))
        differing = [number for number, digest in local_digests.items() if peer_digests.get(number) != digest]
        wanted = [number for number, digest in frame.members if local_digests.get(number) != digest]
        if not differing and not wanted:
            self._done(sync)
            return
        records, _ = self._records(differing)
        self._request(sync, wire.Exchange(records, tuple(wanted)))

    def _done(self, sync: _Sync) -> None:
        core = self._core
        if sync.name and sync.name != core.identity.name:
            self._joined.add(sync.name)
            if not self.joined:
                core.timers.at(core.now_s + core.config.rejoin_min_s * core.rng.random(), self._join_another)

    def _join_another(self) -> None:
        unsynced_members = [entry for entry in self._core.table.live if entry.name not in self._joined]
        if unsynced_members and not self.joined:
            entry = self._core.rng.choice(unsynced_members)
            self._open(entry.address, entry.name)

    # -- Records

    def _records(self, numbers: Iterable[int]) -> tuple[tuple[wire.Record, ...], bool]:
        records: list[wire.Record] = []
        remaining_bytes = RECORDS_BYTES_MAX
        for number in numbers:
            record = self._record(number)
            if record is None:
                continue
            entries_bytes = sum(ENTRY_OVERHEAD_BYTES + len(entry.value or b"") for entry in record.entries)
            remaining_bytes -= RECORD_OVERHEAD_BYTES + entries_bytes
            if remaining_bytes < 0:
                return tuple(records), True
            records.append(record)
        return tuple(records), False

    def _record(self, number: int) -> wire.Record | None:
        core = self._core
        if number == core.short_id:
            status = Status.LEFT if self._membership.leaving else Status.ALIVE
            return wire.Record(core.alive, status, 0, core.store.entries(core.identity.name))
        entry = core.table.by_short_id(number)
        if entry is None:
            return None
        age_s = max(0, int(core.now_s - entry.since_s))
        return wire.Record(entry.alive, entry.status, age_s, core.store.entries(entry.name))

    def _merge(self, records: Iterable[wire.Record], source: str, *, forward_state: bool = True) -> None:
        for record in records:
            self._merge_member(record, source)
            if record.entries:
                delta = wire.Delta(record.alive.name, record.alive.boot_epoch, record.entries)
                self.on_delta(delta, source, forward=forward_state)

    def _merge_member(self, record: wire.Record, source: str) -> None:
        core = self._core
        alive = record.alive
        status = record.status
        identity = (alive.name, alive.boot_epoch, alive.incarnation)
        if alive.name != core.identity.name:
            has_departed = status > Status.SUSPECT
            if (
                has_departed
                and record.age_s >= self._membership.retention_s(status)
                and core.table.get(alive.name) is None
            ):
                return
            initial_status = status if has_departed else Status.ALIVE
            since_s = core.now_s - record.age_s if has_departed else 0.0
            self._membership.apply_alive(alive, source, initial_status, since_s)
        by = source or alive.name
        if status == Status.LEFT:
            self._membership.apply(wire.Left(*identity), source)
        elif status == Status.DOWN:
            self._membership.apply(wire.Down(*identity, by), source)
        elif status == Status.FAILED:
            self._merge_failed(alive, by, source)
        elif alive.name == core.identity.name:
            self._membership.apply(alive, source)

    def _merge_failed(self, alive: wire.Alive, by: str, source: str) -> None:
        # The peer's verdict may come from the other side of a partition. A member that is alive in the local table
        # first gets a chance to refute it.
        entry = self._core.table.get(alive.name)
        identity = (alive.name, alive.boot_epoch, alive.incarnation)
        if entry is not None and not entry.live:
            self._membership.apply(wire.Failed(*identity, by), source)
        else:
            self._membership.apply(wire.Suspect(*identity, by, silent=False), source)

    def on_delta(self, delta: wire.Delta, source: str, *, forward: bool = True) -> None:
        """Merge newer entries of a member's state, and forward them unless the owner sends them to all members
        directly.
        """
        core = self._core
        if delta.name == core.identity.name:
            return
        entry = core.table.get(delta.name)
        # State from an unknown boot cannot be repaired, because records carry a boot and its state together. A delta
        # that arrives before its `Alive` is dropped here and recovered through the digests.
        if entry is None or delta.boot_epoch != entry.alive.boot_epoch:
            return
        changes = core.store.merge(delta.name, delta.boot_epoch, delta.entries)
        core.effects.extend(StateChanged(delta.name, change.key, change.value) for change in changes)
        if changes:
            core.refresh_digest(entry)
            if forward and not isinstance(delta, wire.Direct):
                core.spread_state(delta.name, delta.boot_epoch, changes, source)
        elif core.deltas:
            for change in delta.entries:
                data = wire.encode(wire.Delta(delta.name, delta.boot_epoch, (change,)))
                core.deltas.mark_known((delta.name, change.key), data, source)
