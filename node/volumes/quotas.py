"""Disk quotas for user volumes, by node label and account. Operators set them as `volumes/NAME` in the cluster
settings.
"""

import shutil
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import msgspec

from cluster.store.quorum import Change
from node.base.errors import Busy
from node.store.kinds import Kind, OwnVersion, tombstone_lifetime_s
from node.store.store import Store
from node.store.tables import Table
from node.volumes.quota_setting import KIND, VolumeQuota
from scheduler.model.setting_checks import check_setting
from scheduler.model.settings import AnySetting, Partition
from scheduler.model.spec.files import BYTES_MAX
from scheduler.model.spec.part import require
from scheduler.placement.fit import first_unmet

QUOTAS_MAX = 1_000
PER_OWNER_DIVISOR = 2
"""One user's volumes may take at most half of a quota."""
DEFAULT_SHARE = 0.5
"""The part of a node's disk for user volumes, if no quota is set. The rest is for backups, images and output."""


class QuotaEntry(msgspec.Struct, frozen=True, array_like=True):
    """A named quota, or a tombstone if `quota` is None. The entry with the higher version wins."""

    name: str
    quota: VolumeQuota | None
    version: int = 0


VOLUME_QUOTAS = Kind(
    "volume-quotas",
    QuotaEntry,
    OwnVersion(
        name_of=lambda entry: entry.name,
        decode_list=msgspec.msgpack.Decoder(list[QuotaEntry]).decode,
        lifetime_s=lambda entry: tombstone_lifetime_s(is_tombstone=entry.quota is None),
    ),
)


class VolumeQuotas(Table[QuotaEntry]):
    def __init__(self, store: Store) -> None:
        super().__init__(store, VOLUME_QUOTAS)

    def settings(self) -> dict[str, VolumeQuota]:
        """Return the quotas that are set, by KIND/NAME."""
        return {
            f"{KIND}/{name}": entry.quota for name, entry in sorted(self._values.items()) if entry.quota is not None
        }

    def for_node(self, labels: Mapping[str, str]) -> list[VolumeQuota]:
        """Return the quotas that apply to a node with these labels."""
        return [quota for quota in self.settings().values() if first_unmet(quota.constraints, labels) is None]

    def quota_change(self, name: str, value: Callable[[], VolumeQuota | None]) -> Change:
        """Return the change of a quota to the result of `value`. None removes it. Its commit can raise InvalidSpec."""

        def decide(_current: QuotaEntry | None) -> QuotaEntry:
            quota = value()
            if quota is not None:
                self._check(name, quota)
            return QuotaEntry(name, quota)

        return self.change(name, decide)

    def _check(self, name: str, quota: VolumeQuota) -> None:
        """Validate a quota. Raises InvalidSpec if it is invalid, and Busy if there are too many."""
        require(
            1 << 20 <= quota.size_bytes_max <= BYTES_MAX,
            "size_bytes_max",
            quota.size_bytes_max,
            "Use a size between 1M and 1P.",
        )
        # The name and these fields follow the same rules as those of a partition.
        check_setting(
            f"partition/{name}", Partition(constraints=quota.constraints, users=quota.users, accounts=quota.accounts)
        )
        if name not in self._values and len(self._values) >= QUOTAS_MAX:
            raise Busy(f"The limit of {QUOTAS_MAX:,} names for {KIND}/NAME has been reached. Reuse an existing name.")


def default_quota_bytes(directory: Path) -> int:
    """Return the quota of a node that stores its data in `directory`. Raises OSError."""
    return int(shutil.disk_usage(directory).total * DEFAULT_SHARE)


def quota_refusal(
    quotas: Iterable[VolumeQuota], owner: str, usage: Mapping[str, int], settings: Mapping[str, AnySetting]
) -> str:
    """Return the reason why a user cannot create another volume on a node with these quotas, or "" if one has space.

    `usage` is the size of each user's volumes on that node.
    """
    reason = f"user {owner} has no volume quota there (an operator can run `fofoca settings set {KIND}/NAME`)"
    for quota in quotas:
        if not quota.applies_to(owner, settings):
            continue
        owner_bytes = usage.get(owner, 0)
        limit = quota.size_bytes_max
        total_bytes = sum(size for user, size in usage.items() if quota.applies_to(user, settings))
        owner_limit = limit // PER_OWNER_DIVISOR
        if owner_bytes >= owner_limit:
            reason = f"the volumes of {owner} there use {owner_bytes >> 20} of {owner_limit >> 20} MiB"
        elif total_bytes >= limit:
            reason = f"the volumes of all users there use {total_bytes >> 20} of {limit >> 20} MiB"
        else:
            return ""
    return reason
