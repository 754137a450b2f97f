"""Decide how sleeping hosts and the managed etcd make way for each other. This module is pure.

A member never sleeps. Its host first becomes ineligible, so that the reconciler replaces the member. A member may be
rebooted, but only while all other members are healthy.
"""

from collections.abc import Collection, Mapping, Sequence

from cluster.replication.planner import MEMBERS


def hosts_for_etcd(members: Collection[str], lost: Collection[str], spares: Sequence[str]) -> list[str]:
    """Return the hosts that must be awake: the members, and the first `spares` if too few members remain.

    `lost` are the members whose hosts have failed or are about to sleep.
    """
    remaining = [name for name in members if name not in lost]
    return remaining + list(spares[: max(0, MEMBERS - len(remaining))])


def member_ahead(me: str, is_healthy: Mapping[str, bool], closed_unix_s: Mapping[str, float]) -> str:
    """Return a member for which the reboot of the member `me` must wait, or "".

    `closed_unix_s` has the time at which each member's host was closed for a reboot, and 0 for one that is drained.
    """
    own_rank = (closed_unix_s[me], me)
    for name in sorted(is_healthy.keys() - {me}):
        if not is_healthy[name] or (name in closed_unix_s and (closed_unix_s[name], name) < own_rank):
            return name
    return ""
