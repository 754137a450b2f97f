"""Determine whether regular users have the strict defaults, if `policy/default` does not decide it.

A cluster is strict unless it was lenient before release 0.11, when only each host's configuration had the choice. An
upgraded host therefore notes its choice in a file. It moves that note to the cluster's store once there are other
hosts. A single host does not, because its objects would make a cluster that it joins later lenient too.
"""

from collections.abc import Callable, Iterable

import trio

from node.agent.data_directory import DataDirectory
from node.base import logs
from node.base.errors import NodeError
from node.host.durable_file import write_durably
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler.model.cluster_version import ActiveVersion

LENIENT = Kind("lenient-defaults", bool)
CLUSTER = "cluster"
"""The name of the only object."""
LENIENT_NOTE = b"lenient\n"
POLL_S = 0.5
RETRY_S = 30.0

log = logs.get("agent")


def write_note(directory: DataDirectory, *, is_lenient: bool) -> None:
    """Store whether this host has a lenient choice to pass on. This call blocks. Raises OSError."""
    write_durably(directory.strictness, LENIENT_NOTE if is_lenient else b"")


def read_note(directory: DataDirectory, configured: bool | None) -> bool:
    """Return whether this host has a lenient choice to pass on. Call it before the first boot is recorded."""
    if directory.strictness.exists():
        return directory.strictness.read_bytes() == LENIENT_NOTE
    is_lenient = directory.was_used and not configured
    try:
        write_note(directory, is_lenient=is_lenient)
    except OSError as error:  # An agent must be able to start on a full disk.
        log.warning("cannot store whether this host was upgraded", why=str(error))
    return is_lenient


class Strictness:
    """`configured` is the node's `limits.strict_defaults`, and `has_note` the result of `read_note`."""

    def __init__(self, store: Store, directory: DataDirectory, configured: bool | None, *, has_note: bool) -> None:
        self._table = Table(store, LENIENT)
        self._directory = directory
        self._configured = configured
        self._has_note = has_note

    def default(self) -> bool:
        """Return the value that applies on this node while the field `strict` of `policy/default` is unset."""
        if self._configured is not None:
            return self._configured
        return not (self._has_note or self._table.get(CLUSTER))

    async def pass_on(self, version: ActiveVersion, others: Callable[[], Iterable[str]]) -> None:
        """Move this host's note to the store as soon as that is possible. `others` returns the reachable nodes."""
        while self._has_note:
            await trio.sleep(POLL_S)
            if not (version.allows(11) and any(others())):
                continue
            try:
                await self._table.update(CLUSTER, lambda _: True)
                await trio.to_thread.run_sync(lambda: write_note(self._directory, is_lenient=False))
            except (NodeError, OSError) as error:
                log.info("cannot store the cluster's lenient defaults; will retry", why=str(error))
                await trio.sleep(RETRY_S)
            else:
                self._has_note = False
