"""Marks ledgers that may lack commits: backups, repaired ones, and older files.

Such a ledger may lack commits that were acknowledged, and with them ids that were given out. Its row
`meta/may_lack_commits` says so for as long as it is there: in every backup from the beginning, so also in one that was
copied into its place by hand. The home reads the row when it restores (scheduler/core/records.py), and deletes it in
the commit that makes sure that no earlier id is given out again.
"""

from __future__ import annotations

import time

import msgspec

from scheduler.core.records import MAY_LACK_COMMITS, META, Rows
from scheduler.model.actions import Put


class LedgerOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """Why it may lack commits, such as `backup`, since when, and whose it was as far as is known."""

    why: str
    unix_s: float
    node: str = ""
    cluster: str = ""

    def row(self) -> Put:
        """Return the row that stores the origin."""
        return Put(META, MAY_LACK_COMMITS, msgspec.json.encode(self))


def origin(why: str, node: str = "", cluster: str = "") -> LedgerOrigin:
    """Return the origin of a ledger that is made now."""
    return LedgerOrigin(why=why, unix_s=time.time(), node=node, cluster=cluster)


def read_origin(rows: Rows) -> LedgerOrigin | None:
    """Return what a ledger says of itself; None where it lacks nothing, as far as it knows."""
    stored = rows.get(META, {}).get(MAY_LACK_COMMITS)
    return None if stored is None else msgspec.json.decode(stored, type=LedgerOrigin)
