"""How much disk operators allow to users' own volumes, by the nodes' labels and by account: `volumes/NAME` of the
cluster's settings.

They are kept beside the scheduler's settings and not among them: nodes of earlier releases drop a whole message of
settings that has a kind which they don't know.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from node.base.errors import Busy
from node.peers.shared_map import SharedMap
from scheduler.model.job import Constraint
from scheduler.model.settings import Account, AnySetting, Partition, Setting, User, check_setting
from scheduler.model.spec.files import BYTES_MAX
from scheduler.model.spec.part import require
from scheduler.placement.fit import first_unmet

KIND = "volumes"
QUOTAS_MAX = 1_000
PER_OWNER_DIVISOR = 2
"""One user's volumes take half of a room at most."""


class VolumeQuota(Setting, frozen=True, tag=KIND):
    """How much the own volumes of these users and accounts (none: of everybody) may take together, on each node that
    meets the constraints."""

    size_bytes_max: int
    constraints: tuple[Constraint, ...] = ()
    users: tuple[str, ...] = ()
    accounts: tuple[str, ...] = ()

    def applies_to(self, owner: str, settings: Mapping[str, AnySetting]) -> bool:
        """Whether a user is named, or is one of an account that is; `settings`: the scheduler's."""
        if owner in self.users or not (self.users or self.accounts):
            return True
        user, accounts = settings.get(f"user/{owner}"), (settings.get(f"account/{name}") for name in self.accounts)
        by_default = isinstance(user, User) and user.account in self.accounts
        return by_default or any(isinstance(each, Account) and owner in each.users for each in accounts)


class QuotaEntry(msgspec.Struct, frozen=True, array_like=True):
    """Without a room it was removed. Of two, the greater version counts."""

    name: str
    quota: VolumeQuota | None
    version: int = 0


class VolumeQuotas(SharedMap[QuotaEntry]):
    """All that this node has heard of."""

    def __init__(self, path: Path) -> None:
        decode = msgspec.msgpack.Decoder(list[QuotaEntry]).decode
        super().__init__(path, decode, lambda each: each.name, lambda each: (each.version, repr(each.quota)))

    def settings(self) -> dict[str, VolumeQuota]:
        """Return those that are set, by KIND/NAME."""
        return {f"{KIND}/{name}": each.quota for name, each in sorted(self._entries.items()) if each.quota is not None}

    def for_node(self, labels: Mapping[str, str]) -> list[VolumeQuota]:
        """Return those of a node with these labels."""
        return [each for each in self.settings().values() if first_unmet(each.constraints, labels) is None]

    def check(self, name: str, quota: VolumeQuota) -> None:
        """Raise InvalidSpec for what makes no sense, Busy for one too many."""
        require(
            1 << 20 <= quota.size_bytes_max <= BYTES_MAX,
            "size_bytes_max",
            quota.size_bytes_max,
            "Use a size between 1M and 1P.",
        )
        check_setting(
            f"partition/{name}", Partition(constraints=quota.constraints, users=quota.users, accounts=quota.accounts)
        )
        if name not in self._entries and len(self._entries) >= QUOTAS_MAX:
            raise Busy(f"The limit of {QUOTAS_MAX:,} names for {KIND}/NAME has been reached. Reuse an existing name.")


def quota_refusal(
    quotas: Iterable[VolumeQuota], owner: str, usage: Mapping[str, int], settings: Mapping[str, AnySetting]
) -> str:
    """Say why a user gets no further volume on a node with these rooms; "" if one of them has space. `taken`: by each
    user's volumes there."""
    reason = f"user {owner} has no volume quota there (an operator can run `fofoca settings set {KIND}/NAME`)"
    for quota in (each for each in quotas if each.applies_to(owner, settings)):
        owner_bytes, limit = usage.get(owner, 0), quota.size_bytes_max
        total_bytes = sum(size for user, size in usage.items() if quota.applies_to(user, settings))
        if owner_bytes >= limit // PER_OWNER_DIVISOR:
            reason = f"the volumes of {owner} there use {owner_bytes >> 20} of {limit // PER_OWNER_DIVISOR >> 20} MiB"
        elif total_bytes >= limit:
            reason = f"the volumes of all users there use {total_bytes >> 20} of {limit >> 20} MiB"
        else:
            return ""
    return reason
