"""Mark ledgers that may lack commits: backups, repaired ledgers and older files.

Such a ledger may lack acknowledged commits, and therefore job IDs that were already issued. The row
`meta/may_lack_commits` marks it. Every backup contains the row from the start, so it also works for one that is copied
into place by hand.

The home role reads the row at startup (see scheduler/core/records.py). It deletes the row in the same commit that
prevents earlier IDs from being reused.
"""

import time

import msgspec

from scheduler.core.records import MAY_LACK_COMMITS, META, Rows
from scheduler.model.actions import Put


class LedgerOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """The reason why a ledger may lack commits, such as `backup`, with the time and, if known, its node and cluster."""

    why: str
    unix_s: float
    node: str = ""
    cluster: str = ""

    def row(self) -> Put:
        return Put(META, MAY_LACK_COMMITS, msgspec.json.encode(self))


def origin(why: str, node: str = "", cluster: str = "") -> LedgerOrigin:
    """Return the origin of a ledger that is being created now."""
    return LedgerOrigin(why=why, unix_s=time.time(), node=node, cluster=cluster)


def read_origin(rows: Rows) -> LedgerOrigin | None:
    """Return a ledger's origin, or None if it is not marked as possibly lacking commits."""
    stored = rows.get(META, {}).get(MAY_LACK_COMMITS)
    if stored is None:
        return None
    return msgspec.json.decode(stored, type=LedgerOrigin)
