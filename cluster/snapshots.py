"""Decide when and where the cluster's state is backed up, and which of these snapshots stay. This module is pure.

There is no coordinator. Each host publishes its `Holding`, and all hosts derive the same decisions from these records.
Both sides of a network partition can take a snapshot, which is harmless.
"""

from collections.abc import Collection, Mapping
from typing import Annotated, NamedTuple

import msgspec

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
LATE_S = DAY_S + 2 * HOUR_S
CHANGE_S = 300.0
"""The least time between two snapshots if the hosts or the keys have changed."""
CHANGE_BYTES = 16 << 20
"""The snapshots that new volume backups cause write at most this much in `CHANGE_S`, as volumes can come and go."""
RETRY_S = 900.0
COPY_S = 600.0
"""The time in which a new snapshot should get its second copy."""
TAKERS_MAX = 3
"""The number of hosts that try in turn. A failure on all of them has a common cause."""
DAYS_KEPT = 7
LOST_HOST_KEPT_S = 30 * DAY_S
DISK_SHARE = 0.02
FREE_SHARE_MIN = 0.1
FREE_BYTES_ENOUGH = 10 << 30


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The description of one automatic backup of the cluster's state.

    `digest`: the SHA-256 hash of the file.
    `host_ids`: the IDs of the cluster's hosts. A reinstalled host has a new ID.
    `keys_id`: a fingerprint of the cluster keys.
    `repositories_id`: a fingerprint of the repositories of volume backups, which need their passwords in the snapshot.
    `missing`: the data that could not be read, such as "the jobs of n2", or "" if the snapshot is complete.
    `is_empty`: whether the cluster had no workloads, volumes or secrets.
    """

    name: Annotated[str, msgspec.Meta(pattern=r"^\w[\w-]*\Z")]
    unix_s: float
    size_bytes: int
    digest: str
    host_ids: tuple[str, ...]
    keys_id: str
    repositories_id: str = ""
    missing: str = ""
    is_empty: bool = False


class Holding(msgspec.Struct, frozen=True, kw_only=True):
    """The snapshots on one host's disk, its space for them, and its last failure to take one."""

    snapshots: tuple[Snapshot, ...] = ()
    directory: str = ""
    budget_bytes: int = 0
    failure: str = ""
    failed_unix_s: float = 0.0


class SnapshotStatus(NamedTuple):
    """The protection of the cluster's state.

    `last_good_unix_s` and `holders`: the time and the hosts of the newest complete snapshot.
    `has_other_copy`: false if one disk has the only copy. A new snapshot has `COPY_S` to get its second one.
    `failure`: why the latest attempt gave no complete snapshot, or "".
    """

    last_good_unix_s: float | None = None
    holders: tuple[str, ...] = ()
    has_other_copy: bool = True
    failure: str = ""
    is_late: bool = False


def spare_bytes(total_bytes: int, free_bytes: int) -> int:
    """Return the free space that snapshots may use. It is negative if jobs and volumes need some of theirs."""
    return free_bytes - min(int(FREE_SHARE_MIN * total_bytes), FREE_BYTES_ENOUGH)


class SnapshotPlan:
    """The decisions at one time. `holdings` and `host_ids` describe the hosts that have not been removed."""

    def __init__(self, holdings: Mapping[str, Holding], host_ids: Collection[str], unix_s: float) -> None:
        self._holdings = holdings
        self._host_ids = frozenset(host_ids)
        self._unix_s = unix_s
        self.holders: dict[Snapshot, list[str]] = {}
        for host, holding in sorted(holdings.items()):
            for snapshot in holding.snapshots:
                self.holders.setdefault(snapshot, []).append(host)
        own = sorted(filter(self.is_own, self.holders), key=lambda snapshot: (-snapshot.unix_s, snapshot.name))
        # A snapshot that was taken with a wrong clock must not count as the newest one until that time comes.
        self._future = [snapshot for snapshot in own if snapshot.unix_s > unix_s + HOUR_S]
        self._own = own[len(self._future) :]
        self._complete = [snapshot for snapshot in self._own if not snapshot.missing]

    def is_own(self, snapshot: Snapshot) -> bool:
        """Return whether a snapshot is of this cluster, and not of an earlier installation on one of its hosts."""
        return not self._host_ids.isdisjoint(snapshot.host_ids)

    def taker(self, reachable: Collection[str], keys_id: str, repositories_id: str = "") -> str | None:
        """Return the one among the reachable hosts with a disk that must take a snapshot now, if one is due."""
        if not self._is_due(reachable, keys_id, repositories_id):
            return None
        for host in sorted(reachable)[:TAKERS_MAX]:
            holding = self._holdings.get(host, Holding())
            if not holding.failure or abs(self._unix_s - holding.failed_unix_s) >= RETRY_S:
                return host
        return None

    def _is_due(self, reachable: Collection[str], keys_id: str, repositories_id: str) -> bool:
        for latest in self._own:
            if any(host in reachable for host in self.holders[latest]):
                age_s = self._unix_s - latest.unix_s
                if latest.keys_id != keys_id or self._host_ids != set(latest.host_ids):
                    return age_s >= CHANGE_S
                is_affordable = age_s >= CHANGE_S * max(1, latest.size_bytes / CHANGE_BYTES)
                if latest.repositories_id != repositories_id and is_affordable:
                    return True
                return age_s >= (HOUR_S if latest.missing or latest.is_empty else DAY_S)
        return True

    def retained(self, *, is_disk_low: bool = False) -> set[Snapshot]:
        """Return the snapshots that stay. Only those that a restore may depend on can exceed the budget."""
        before_losses = self._before_losses()
        kept = {
            *self._own[:1],
            *self._future[:1],
            *self._complete[:1],
            *[snapshot for snapshot in self._complete if len(self.holders[snapshot]) > 1][:1],
            *[snapshot for snapshot in self._complete if not snapshot.is_empty][:1],
            *before_losses[:1],
        }
        daily = {snapshot.unix_s // DAY_S: snapshot for snapshot in reversed(self._complete)}
        # All hosts use the smallest budget. Otherwise one would keep copying a snapshot that another deletes.
        budgets = [holding.budget_bytes for holding in self._holdings.values() if holding.snapshots]
        budget_bytes = 0 if is_disk_low else min(budgets, default=0)
        for snapshot in (*before_losses, *(daily[day] for day in sorted(daily, reverse=True)[:DAYS_KEPT])):
            if sum(each.size_bytes for each in {snapshot, *kept}) <= budget_bytes:
                kept.add(snapshot)
        # The snapshots of an earlier installation can be all that is left of it.
        return kept | {snapshot for snapshot in self.holders if not (self.is_own(snapshot) or snapshot.is_empty)}

    def _before_losses(self) -> list[Snapshot]:
        """Return the last complete snapshot of each host that has since been reinstalled or removed, newest first."""
        seen = set(self._host_ids)
        snapshots = []
        for snapshot in self._complete:
            if not seen.issuperset(snapshot.host_ids) and self._unix_s - snapshot.unix_s < LOST_HOST_KEPT_S:
                snapshots.append(snapshot)
            seen.update(snapshot.host_ids)
        return snapshots

    def status(self, disks: Collection[str]) -> SnapshotStatus:
        """Return the status. `disks` are the hosts on which a copy counts."""
        latest_unix_s = self._own[0].unix_s if self._own else 0.0
        failures = [
            (holding.failed_unix_s, f"{host} cannot take a snapshot. {holding.failure}")
            for host, holding in self._holdings.items()
            if holding.failure and holding.failed_unix_s > latest_unix_s
        ]
        if self._own and self._own[0].missing:
            failures.append((latest_unix_s, f"The latest snapshot lacks {self._own[0].missing}."))
        _, failure = max(failures, default=(0.0, ""))
        if not self._complete:
            return SnapshotStatus(has_other_copy=len(disks) > 1, failure=failure, is_late=True)
        good = self._complete[0]
        holders = tuple(host for host in self.holders[good] if host in disks)
        age_s = self._unix_s - good.unix_s
        has_other_copy = len(holders) > 1 or (len(disks) > 1 and age_s < COPY_S)
        return SnapshotStatus(good.unix_s, holders, has_other_copy, failure, is_late=age_s > LATE_S)
