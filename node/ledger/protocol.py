"""The ledger interface: tables of bytes that survive kill -9 and power loss once a commit has returned.

Tables that are declared unsynced when the ledger is opened survive only kill -9. A power loss may drop their latest
commits.

A ledger provides atomicity, ordering and durability, and does not interpret its rows. The state machines define keys
and encodings, and each change is a `Put` or `Delete` from `scheduler.model.actions`.

There are no queries. The whole content is loaded once at startup and then lives in the state machines' memory, so the
ledger acts as a write-ahead record of their state.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from node.base.errors import Conflict, NodeError
from scheduler.model.actions import Change, Delete, Put

type Content = Mapping[str, Mapping[str, bytes]]

TABLE_NAME_BYTES_MAX = 64
KEY_BYTES_MAX = 512
VALUE_BYTES_MAX = 16 * 2**20
CHANGES_PER_COMMIT_MAX = 100_000


class LedgerError(NodeError):
    """Base class of ledger errors. The message is suitable for operators.

    If `commit` raises it, that commit may or may not be durable, which cannot be determined after a failed sync. The
    in-memory state is then ahead of the disk, so all later commits are rejected too. Stop the agent, fix the cause and
    start it again.
    """


class LedgerLocked(LedgerError):
    """Another agent is using this ledger."""


class LedgerTaken(LedgerError):
    """Another agent has taken over this ledger, so this agent may no longer write it."""


class LedgerElsewhere(LedgerError):
    """A failover agent did not find the home node's ledger in etcd."""


class LedgerCorrupt(LedgerError):
    """The stored data is damaged, or was written by an incompatible version."""


class LedgerReplaced(LedgerError):
    """The files in the data directory were replaced while the agent was running."""


class LedgerFull(LedgerError):
    """The ledger's disk is full."""


class LedgerOverloaded(LedgerError):
    """The commit queue is full. No part of the commit was accepted."""


class LedgerClosed(LedgerError):
    """The ledger has been closed or has failed earlier."""


class InvalidChange(LedgerError):
    """An internal bug: a change is invalid for all backends. Nothing was written, and the ledger remains usable."""


class RowSearch(NamedTuple):
    """The result of a search for a row in the ledgers of other home nodes."""

    with_row: list[str]
    undecided: list[str]
    """The homes that have no such row in etcd, but could have or get one unnoticed."""


class RowChanged(Conflict):
    """A row of another ledger was not taken, because that row or the ledger's holder has changed."""


class Ledger(Protocol):
    """The durable store of one node. It is used by one agent from one trio event loop."""

    async def load(self) -> Content:
        """Return all rows as table -> key -> value, omitting empty tables. Call this once, before any commit."""
        ...

    async def commit(self, changes: Sequence[Change]) -> None:
        """Apply the changes atomically, and return when they are durable.

        Commits take effect in the order of the calls, even if several are waiting. Within a commit, later changes
        override earlier ones. Cancelling the caller only stops the wait, and the commit still happens in order.

        Raises LedgerError on failure. See that class for the consequences.
        """
        ...

    async def close(self) -> None:
        """Finish the pending commits and release the store. This is idempotent."""
        ...


def check_changes(changes: Sequence[Change]) -> int:
    """Validate the changes and return their size in bytes. Raises InvalidChange if any is invalid."""
    if len(changes) > CHANGES_PER_COMMIT_MAX:
        raise InvalidChange(f"The commit has {len(changes)} changes, but the limit is {CHANGES_PER_COMMIT_MAX}.")
    return sum(_check_change(change) for change in changes)


def _check_change(change: Change) -> int:
    if not isinstance(change, Put | Delete):
        raise InvalidChange(f"A change must be a Put or a Delete, not {change!r}.")
    size = _check_table(change.table) + _check_key(change)
    if isinstance(change, Delete):
        return size
    if not isinstance(change.value, bytes):
        raise InvalidChange(
            f"The value of {change.table}[{change.key!r}] must be bytes, not {type(change.value).__name__}."
        )
    if len(change.value) > VALUE_BYTES_MAX:
        raise InvalidChange(
            f"The value of {change.table}[{change.key!r}] is {len(change.value)} bytes, but the limit is "
            f"{VALUE_BYTES_MAX}."
        )
    return size + len(change.value)


def _check_table(table: str) -> int:
    if not (table.isidentifier() and table.isascii() and len(table) <= TABLE_NAME_BYTES_MAX):
        raise InvalidChange(
            f"table: {table!r} is not valid. Use an ASCII identifier of at most {TABLE_NAME_BYTES_MAX} characters."
        )
    return len(table)


def _check_key(change: Change) -> int:
    key = change.key
    if not isinstance(key, str):
        raise InvalidChange(f"The key of {change.table}[{key!r}] must be str, not {type(key).__name__}.")
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        raise InvalidChange(f"The key of {change.table}[{key!r}] must be valid Unicode.") from None
    if size > KEY_BYTES_MAX or "\0" in key:
        raise InvalidChange(
            f"The key of {change.table}[{key!r}] must be at most {KEY_BYTES_MAX} bytes and contain no NUL."
        )
    return size
