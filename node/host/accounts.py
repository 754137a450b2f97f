"""Look up the user accounts of this host.

The lookups identify a local caller, decide whether that caller may use the cluster, and verify that an account on
another host is the same here. The account database may be on a remote server, so lookups block and must run in a
thread. Results are cached briefly.
"""

import grp
import os
import pwd
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from node.host.durable_file import read_text_or_empty
from node.host.errors import HostError
from scheduler.model.spec.user import GROUPS_MAX, HostUser

NOBODY = 65_534
CACHE_TTL_S = 10.0
CACHE_SIZE_MAX = 4_096
LOGIN_DEFS = Path("/etc/login.defs")


class AccountMismatch(HostError):
    """A job's user has no account on this host, or the user's name or uid belongs to a different account."""


class Accounts:
    """The accounts that the operator allows to use a node.

    `allowed` lists user names, and groups as `@NAME`. None allows all regular accounts. `is_container` returns whether
    a uid is used by containers, in which case it does not identify an account.
    """

    def __init__(
        self, allowed: Sequence[str] | None = None, is_container: Callable[[int], bool] = lambda _: False
    ) -> None:
        self._allowed = allowed
        self._is_container = is_container
        self._first_regular_uid = first_regular_uid() if allowed is None else 0
        self._cache: OrderedDict[int, tuple[float, HostUser | None]] = OrderedDict()
        self._verified: dict[tuple[str, int], tuple[float, HostUser]] = {}

    def find(self, uid: int) -> HostUser | None:
        """Return the account for a uid, or None if it does not exist or may not use this node."""
        now = time.monotonic()
        cached = self._cache.get(uid)
        if cached is not None:
            cached_s, account = cached
            if now - cached_s < CACHE_TTL_S:
                return account
        account = self._look_up(uid)
        self._cache[uid] = (now, account)
        self._cache.move_to_end(uid)
        if len(self._cache) > CACHE_SIZE_MAX:
            self._cache.popitem(last=False)
        return account

    def recently_found(self, uid: int) -> HostUser | None:
        """Return the account from a recent call to `find` for this uid, or None. This call does not block."""
        found_s, account = self._cache.get(uid, (0.0, None))
        return account if time.monotonic() - found_s < CACHE_TTL_S else None

    def verify(self, user: HostUser) -> HostUser:
        """Return this host's account for one from another host. Raises AccountMismatch unless name and uid match."""
        try:
            local = pwd.getpwnam(user.name)
        except KeyError:
            raise AccountMismatch(f"account {user.name} does not exist on this host") from None
        if local.pw_uid != user.uid:
            raise AccountMismatch(f"account {user.name} has uid {local.pw_uid} on this host instead of {user.uid}")
        if len(self._verified) >= CACHE_SIZE_MAX:
            self._verified.clear()
        account = _account(local)
        self._verified[user.name, user.uid] = time.monotonic(), account
        return account

    def recently_verified(self, user: HostUser) -> HostUser | None:
        """Return the result of a recent call to `verify` for this user, or None. This call does not block."""
        verified_s, account = self._verified.get((user.name, user.uid), (0.0, None))
        return account if time.monotonic() - verified_s < CACHE_TTL_S else None

    def _look_up(self, uid: int) -> HostUser | None:
        account = account_of(uid) if not self._is_container(uid) else None
        if account is not None and self._is_allowed(account):
            return account
        return None

    def _is_allowed(self, account: HostUser) -> bool:
        if account.uid in (0, os.geteuid()):  # These are the administrators.
            return True
        if self._allowed is None:
            return account.uid >= self._first_regular_uid and account.uid != NOBODY
        groups = {_group_id(name[1:]) for name in self._allowed if name.startswith("@")}
        return account.name in self._allowed or bool(groups & {account.gid, *account.groups})


def account_of(uid: int) -> HostUser | None:
    try:
        return _account(pwd.getpwuid(uid))
    except KeyError:
        return None


def with_primary_group(account: HostUser, gid: int) -> HostUser:
    """Return the account with the primary group that `sg` or `newgrp` selected, if it is a member of that group."""
    return replace(account, gid=gid) if gid in account.groups else account


def _account(entry: pwd.struct_passwd) -> HostUser:
    groups = os.getgrouplist(entry.pw_name, entry.pw_gid)[:GROUPS_MAX]
    return HostUser(
        name=entry.pw_name,
        uid=entry.pw_uid,
        gid=entry.pw_gid,
        groups=tuple(groups),
        home=entry.pw_dir or "/",
        shell=entry.pw_shell or "/bin/sh",
    )


def _group_id(name: str) -> int:
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        return -1


def first_regular_uid() -> int:
    """Return the lowest uid that useradd(8) assigns to regular users."""
    default_uid = 1000
    for line in read_text_or_empty(LOGIN_DEFS).splitlines():
        match line.split():
            case ["UID_MIN", value, *_]:
                return int(value) if value.isdigit() else default_uid
    return default_uid


def group_names(user: str) -> tuple[str, ...]:
    """Return the names of a user's groups on this host. This call blocks."""
    names = []
    with suppress(KeyError):  # a token's user need not have an account
        for gid in os.getgrouplist(user, pwd.getpwnam(user).pw_gid):
            with suppress(KeyError):  # a group need not have a name
                names.append(grp.getgrgid(gid).gr_name)
    return tuple(names)


def is_in_groups(user: str, groups: Sequence[str]) -> bool:
    """Return whether this host has the user in one of the groups. This call blocks."""
    group_ids = set()
    for name in groups:
        with suppress(KeyError):  # a group that this host lacks has no members
            group_ids.add(grp.getgrnam(name).gr_gid)
    try:
        return not group_ids.isdisjoint(os.getgrouplist(user, pwd.getpwnam(user).pw_gid))
    except KeyError:  # a token's user need not have an account
        return False
