"""The durable record of the cluster's hosts, and the decisions that keep it up to date.

Gossip reports which hosts respond now, and loses its list in a power failure. This record states which hosts belong to
the cluster. Gossip, the etcd membership, failover, the scheduler and the voters of schedules all follow it.

A running agent records its own host. Other agents correct a record only if it stays wrong for some time, which covers
hosts that run the previous release and hosts that are off. Only a host's own running agent can undo its removal. Stale
gossip and failover agents cannot. A final removal is never undone, but a new host can take the name.
"""

import enum
from collections.abc import Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

KIND = "hosts"
"""The name of the table in the cluster store. Its keys are node names."""
RETENTION_S = 400 * 86_400.0
"""How long the record of an expired or removed host is stored."""
CORRECTION_DELAY_S = 15.0
"""How long another host's record must be wrong before it is corrected. Gossip and the store can lag by seconds."""


class HostState(enum.StrEnum):
    ACTIVE = "active"
    """The host belongs to the cluster, whether or not it is reachable."""
    EXPIRED = "expired"
    """The host was absent for so long that no node waits for it. It may still return."""
    REMOVED = "removed"
    """An operator has removed or retired the host."""


class HostProfile(msgspec.Struct, frozen=True):
    """A host's description of itself. It is displayed while a failover agent reports under the host's name."""

    api_address: str
    gossip_address: tuple[str, int]
    cpu_milli: int = 0
    memory_bytes: int = 0
    extra: tuple[tuple[str, int], ...] = ()
    labels: tuple[tuple[str, str], ...] = ()
    cordon: tuple[str, str] | None = None
    """The reason and operator of a cordon. The host restores its cordon from this if it loses its ledger."""
    is_diskless: bool = False
    """Whether a reboot erases the host's data directory."""
    addresses: tuple[str, ...] = ()
    """The IP addresses of the host's interfaces."""
    pools: tuple[str, ...] = ()
    """The subnets of all of the host's container networks."""


class Host(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record of one host."""

    name: str
    number: int = 0
    """The node number in the host's job IDs."""
    host_id: str = ""
    """The random ID in the host's data directory, or "" if it is unknown."""
    state: HostState = HostState.ACTIVE
    since_unix_s: int = 0
    """The time at which the host expired or was removed."""
    has_work: bool = False
    """Whether the ledger of a removed host still has jobs or sites that a failover agent must manage."""
    profile: HostProfile | None = None
    """None until the host has run release 0.6 or later."""
    is_final: bool = False
    """Whether the removed host must not return."""

    @property
    def is_removed(self) -> bool:
        return self.state is HostState.REMOVED

    def excludes(self, host_id: str) -> bool:
        """Return whether the host with this ID must stay out of the cluster."""
        return self.is_final and bool(host_id) and host_id == self.host_id

    def is_replaced_by(self, host_id: str) -> bool:
        """Return whether the host with this ID is a new one that takes the name of this removed host."""
        return self.is_removed and bool(host_id) and self.host_id not in ("", host_id)


class Sighting(NamedTuple):
    """One node's current view of a host."""

    number: int
    host_id: str = ""
    is_running: bool = False
    """Whether the host's own agent responds. A failover agent does not count."""
    profile: HostProfile | None = None
    """Only the host's own agent supplies this."""


def corrected(record: Host | None, name: str, seen: Sighting | None, unix_s: float) -> Host | None:
    """Return the record that a host should have, or None for no record. `seen` is None if no node waits for it."""
    if seen is not None and seen.is_running and not (record is not None and record.excludes(seen.host_id)):
        stored_profile = record.profile if record is not None and record.host_id == seen.host_id else None
        return Host(name, seen.number, seen.host_id, profile=seen.profile or stored_profile)
    if record is None:
        if seen is not None and seen.number:
            return Host(name, seen.number, seen.host_id)
        return None
    if record.state is HostState.ACTIVE:
        if seen is not None:
            return record
        return replace(record, state=HostState.EXPIRED, since_unix_s=int(unix_s))
    if record.has_work or unix_s < record.since_unix_s + RETENTION_S:
        return record
    return None


def removed(
    record: Host | None, name: str, number: int, unix_s: float, *, has_work: bool, is_final: bool = False
) -> Host:
    """Return a host's record after its removal. Repeating a removal does not change its time."""
    record = record or Host(name, number)
    since_unix_s = record.since_unix_s if record.is_removed else int(unix_s)
    return replace(
        record,
        state=HostState.REMOVED,
        since_unix_s=since_unix_s,
        has_work=has_work,
        is_final=is_final or record.is_final,
    )


def has_returned(old: Host | None, new: Host | None) -> bool:
    """Return whether a change brings back a removed host, as opposed to reusing its name for a new host."""
    if old is None or new is None:
        return False
    return old.is_removed and not new.is_removed and old.host_id in ("", new.host_id)


class HostRecorder:
    """Decides when node `me` corrects a record.

    `stagger_s` adds to the delay for other hosts' records, so that nodes do not all write the same correction.
    """

    def __init__(self, me: str, stagger_s: float = 0.0) -> None:
        self._me = me
        self._delay_s = CORRECTION_DELAY_S + stagger_s
        self._due: dict[str, tuple[Host | None, float]] = {}
        """Each wrong record, and the time at which to correct it."""

    def due(self, now_s: float, unix_s: float, records: Mapping[str, Host], seen: Mapping[str, Sighting]) -> list[str]:
        """Return the hosts whose records must be corrected now. The delay restarts whenever a record changes."""
        previously_due, self._due = self._due, {}
        for name in sorted(records.keys() | seen.keys()):
            record = records.get(name)
            if corrected(record, name, seen.get(name), unix_s) != record:
                is_unchanged = name in previously_due and previously_due[name][0] == record
                delay_s = 0.0 if name == self._me else self._delay_s
                self._due[name] = previously_due[name] if is_unchanged else (record, now_s + delay_s)
        return [name for name, (_, due_s) in self._due.items() if due_s <= now_s]

    def next_due_s(self) -> float:
        """Return the time of the next correction, or infinity if all records are right."""
        return min((due_s for _, due_s in self._due.values()), default=float("inf"))
