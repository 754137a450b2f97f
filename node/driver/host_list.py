"""Store the record of the cluster's hosts, and apply it to gossip and to the scheduler.

`cluster/hosts.py` defines the record and makes the decisions.
"""

import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial

import trio
from msgspec.structs import replace

from cluster.hosts import KIND, Host, HostProfile, HostRecorder, HostState, Sighting, corrected, has_returned, removed
from node.base import logs
from node.base.errors import NodeError
from node.driver.cordons import Cordons
from node.driver.members import ANNOUNCEMENT_KEY
from node.driver.power_records import PowerRecords
from node.host.addresses import host_addresses
from node.peers.events.log import EventSink
from node.peers.events.member_events import failover_node
from node.peers.gossip import DISKLESS_KEY, HOST_ID_KEY, GossipService
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler import Scheduler
from scheduler.core.clock import format_time
from scheduler.model.events import Event, HostsChanged, SetAccepting
from scheduler.model.gossip import REPORT_KEY
from scheduler.model.notice import Notice, NoticeKind
from scheduler.placement.node import Membership
from scheduler.placement.requirements import operator_labels

HOSTS = Kind(KIND, Host, is_backed_up=False)
CHECK_INTERVAL_S = 300.0
"""The longest interval between two checks. The scheduler can stop waiting for a host without any event."""
PAUSE_S = 0.2
PAUSE_S_PER_HOST = 0.01
"""The pause after a check. It grows with the cluster, because each check visits all hosts."""
RETRY_S = 2.0
ANNOUNCE_HOSTS_MAX = 16
"""In a larger cluster, corrections spread by repair. Announcing each would cost a call between every pair of nodes."""
STAGGER_S_MAX = 10.0
ADDRESSES_MAX = 1024
_CORDON_CHANGES = (NoticeKind.NODE_CORDONED, NoticeKind.NODE_DRAINING, NoticeKind.NODE_UNCORDONED)

log = logs.get("members")


class HostList:
    """This node's access to the record of the cluster's hosts.

    `ever_seen` supplies the hosts that have no record yet, such as those that were off during an upgrade.
    """

    def __init__(self, store: Store, gossip: GossipService, ever_seen: Callable[[], Collection[str]]) -> None:
        self._gossip = gossip
        self._ever_seen = ever_seen
        self._table = Table(store, HOSTS)
        self.power = PowerRecords(store)
        self.cordons = Cordons(store, self.power)
        self._changed = trio.Event()
        self._removed: dict[str, Host] = {}
        self._table.subscribe(self._on_records)

    def get(self, name: str) -> Host | None:
        return self._table.get(name)

    def profile(self, name: str) -> HostProfile | None:
        host = self.get(name)
        return host.profile if host is not None else None

    def host_id(self, name: str) -> str:
        """Return the recorded ID of a host's data directory, or "" if it is unknown."""
        host = self.get(name)
        return host.host_id if host is not None else ""

    def recorded_cordon(self, name: str) -> SetAccepting | None:
        """Return the event that restores a host's cordon. A new host does not inherit that of a removed one."""
        profile = self.profile(name)
        if profile is None or profile.cordon is None or name in self._removed or self.cordons.table.get(name):
            return None
        reason, operator = profile.cordon
        return SetAccepting(accepting=False, by=operator, reason=reason, unix_s=time.time())

    def on_notices(self, notices: Iterable[Notice]) -> None:
        """Check this host's record now if its cordon has changed."""
        if any(notice.kind in _CORDON_CHANGES for notice in notices):
            self._wake()

    def holder(self, name: str) -> str:
        """Return the host that runs the agent with this name, or "" for a failover agent that has not reported yet."""
        gossiped = self._gossip.state_of(name)
        member = self._gossip.member(name)
        if member is None or HOST_ID_KEY in gossiped:  # Only an agent on its own host publishes a host ID.
            return name
        if REPORT_KEY in gossiped:
            return failover_node(gossiped[REPORT_KEY]) or name
        record = self.get(name)
        if record is None:
            return name
        if record.profile is None:
            return "" if ANNOUNCEMENT_KEY in gossiped else name
        return name if member.address == record.profile.gossip_address else ""

    def api_address(self, name: str) -> str:
        """Return the recorded API address of a member that runs on its recorded host, and otherwise "".

        After a failover, the address book has the failover agent's address until the host's announcement arrives.
        """
        profile = self.profile(name)
        member = self._gossip.member(name)
        if profile is None or member is None or member.address != profile.gossip_address:
            return ""
        return profile.api_address

    def names(self) -> list[str]:
        """Return the hosts that have not been removed, including those that are off."""
        recorded_names = {name for name, _ in self._table.items()}
        return sorted(recorded_names.union(self._ever_seen()) - self._removed.keys())

    def recorded_names(self) -> list[str]:
        """Like `names`, but omit the hosts without a record, which can have been removed long ago."""
        return [name for name, host in self._table.items() if not host.is_removed]

    def unfit_for_storage(self) -> set[str]:
        """Return the diskless hosts, which must not hold an etcd member or a counted copy of data.

        The result is empty if no host has a disk, as in a lab on tmpfs, because copies in memory are better than none.
        A host that is off still counts as having its disk.
        """
        diskless, disk_count = self._storage()
        return diskless if disk_count else set()

    def unfit_for_etcd(self) -> set[str]:
        """Like `unfit_for_storage`, but let one host complete a pair of disks, which keep the quorum at its reboot."""
        diskless, disk_count = self._storage()
        if disk_count == 2:
            return set(sorted(diskless)[1:])
        return diskless if disk_count else set()

    def _storage(self) -> tuple[set[str], int]:
        """Return the diskless hosts, and the number of the others."""
        diskless = set()
        disk_count = 0
        for name in {*self.names(), *self._gossip.states()} - self._removed.keys():
            gossiped = self._gossip.state_of(name)
            profile = self.profile(name)
            if DISKLESS_KEY in gossiped or (profile is not None and profile.is_diskless):
                diskless.add(name)
            elif HOST_ID_KEY in gossiped or profile is not None:
                disk_count += 1
        return diskless, disk_count

    def homes(self) -> list[str]:
        """Return the hosts that may have unfinished jobs, whether or not they are reachable."""
        names = (name for name, host in self._table.items() if host.state is HostState.ACTIVE or host.has_work)
        return [name for name in names if not self.is_dormant(name)]

    def is_dormant(self, name: str) -> bool:
        """Return whether a host is switched off on purpose, and no agent needs to manage its ledger."""
        return name in self.power.off and not self.power.needs_failover(name) and self._gossip.state(name) != "alive"

    def dormant(self) -> list[str]:
        return list(filter(self.is_dormant, self.power.off))

    def closed_ledger(self, name: str) -> object:
        """Return the record that stays the same for as long as no agent writes a host's ledger, or else None."""
        if self.is_dormant(name):
            return self.power.off[name]
        host = self._removed.get(name)
        return None if host is None or host.has_work else host

    def is_known(self, name: str) -> bool:
        return self.get(name) is not None or name in self._ever_seen()

    def removed(self) -> Mapping[str, Host]:
        return self._removed

    async def mark_removed(self, name: str, number: int, *, has_work: bool, is_final: bool = False) -> None:
        """Record the removal of a host. Raises the errors of `Store.commit`."""
        await self._table.update(
            name, lambda old: removed(old, name, number, time.time(), has_work=has_work, is_final=is_final)
        )
        await self.power.forget(name)
        await self.cordons.table.update(name, lambda _: None)

    async def set_has_work(self, name: str, *, has_work: bool) -> None:
        """Record whether a removed host still needs a failover agent. This has no effect if the host has returned."""
        if name in self._removed and self._removed[name].has_work != has_work:
            await self._table.update(
                name, lambda old: replace(old, has_work=has_work) if old and old.is_removed else old
            )

    async def wait_until_removed(self, name: str) -> None:
        while name not in self._removed:
            await self._changed.wait()

    async def wait_until_excluded(self, name: str, host_id: str) -> Host:
        """Return the record of a host's final removal once there is one."""
        while name not in self._removed or not self._removed[name].excludes(host_id):
            await self._changed.wait()
        return self._removed[name]

    def _on_records(self, changes: Mapping[str, Host | None]) -> None:
        for name, host in changes.items():
            if host is not None and host.is_removed:
                self._removed[name] = host
            else:
                self._removed.pop(name, None)
        self._wake()

    def _wake(self, _change: object = None) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def follow(self, post: Callable[[Event], None]) -> None:
        """Apply the record to gossip and to the scheduler, now and after each change."""

        def apply(changes: Mapping[str, Host | None]) -> None:
            numbers: dict[HostState, dict[str, int]] = {state: {} for state in HostState}
            for name, host in changes.items():
                if host:
                    numbers[host.state][name] = host.number
                else:
                    numbers[HostState.EXPIRED][name] = 0
            with_work = frozenset(name for name, host in changes.items() if host and host.is_removed and host.has_work)
            active = numbers[HostState.ACTIVE]
            expired = numbers[HostState.EXPIRED]
            post(HostsChanged(active, expired, numbers[HostState.REMOVED], with_work))
            for name in numbers[HostState.REMOVED]:
                self._gossip.remove(name, has_stopped=True)

        self._table.subscribe(apply)

    async def keep_recorded(
        self, machine: Scheduler, api_address: str, pools: tuple[str, ...], emit: EventSink
    ) -> None:
        """Correct wrong records until cancelled. A failover agent must not call this, because it has no host."""
        recorder = HostRecorder(machine.node, random.uniform(0.0, STAGGER_S_MAX))
        sighting_of = partial(_sighting, self._gossip, machine, api_address, pools)
        self._gossip.subscribe(self._wake, lambda _: None)
        while True:
            changed = self._changed
            for name in self._removed:  # Gossip can report a host as failed after its removal.
                self._gossip.remove(name, has_stopped=True)
            sightings = {}
            for node in machine.nodes():
                last_seen = sighting_of(node.name)
                if last_seen:
                    sightings[node.name] = last_seen
            try:
                for name in recorder.due(trio.current_time(), time.time(), dict(self._table.items()), sightings):
                    if name in sightings or name not in self.power.off:  # A sleeping host does not expire.
                        await self._correct(name, sighting_of, emit, announce=len(sightings) <= ANNOUNCE_HOSTS_MAX)
            except NodeError as error:
                log.info("cannot update the record of the cluster's hosts; retrying", why=str(error))
                await trio.sleep(RETRY_S)
            await trio.sleep(PAUSE_S + PAUSE_S_PER_HOST * len(sightings))
            with trio.move_on_at(min(recorder.next_due_s(), trio.current_time() + CHECK_INTERVAL_S)):
                await changed.wait()

    async def _correct(
        self, name: str, sighting: Callable[[str], Sighting | None], emit: EventSink, *, announce: bool
    ) -> None:
        """Correct a record, unless it has changed since the decision."""
        old = self.get(name)
        new = corrected(old, name, sighting(name), time.time())
        await self._table.update(name, lambda current: new if current == old else current, announce=announce)
        if old is not None and self.get(name) == new and has_returned(old, new):
            text = (
                f"rejoined the cluster although it was removed on {format_time(old.since_unix_s)}. "
                "To remove it again, run `fofoca node shutdown --for-good` on it"
            )
            log.warning(f"node {name} {text}")
            emit([Notice(NoticeKind.NODE_JOINED, text, node=name, key=f"{name} {old.since_unix_s}")])


def _sighting(
    gossip: GossipService, machine: Scheduler, api_address: str, pools: tuple[str, ...], name: str
) -> Sighting | None:
    node = machine.node_status(name)
    if node is None:
        return None
    host_id = gossip.state_of(name).get(HOST_ID_KEY, b"").decode(errors="replace")
    profile = _own_profile(gossip, machine, api_address, pools) if name == machine.node else None
    # Only an agent on its own host publishes a host ID.
    is_running = node.state is Membership.ALIVE and bool(host_id)
    return Sighting(node.number, host_id, is_running, profile)


def _own_profile(
    gossip: GossipService, machine: Scheduler, api_address: str, pools: tuple[str, ...]
) -> HostProfile | None:
    status = machine.node_status(machine.node)
    member = gossip.member(machine.node)
    if member is None or status is None or status.report is None:
        return None
    capacity = status.report.capacity
    labels = tuple(operator_labels(dict(status.report.labels)).items())
    return HostProfile(
        api_address=api_address,
        gossip_address=member.address,
        cpu_milli=capacity.cpu_milli,
        memory_bytes=capacity.memory_bytes,
        extra=capacity.extra,
        labels=labels,
        cordon=machine.cordon(),
        is_diskless=DISKLESS_KEY in gossip.state_of(machine.node),
        addresses=tuple(host_addresses()[:ADDRESSES_MAX]),
        pools=pools,
    )
