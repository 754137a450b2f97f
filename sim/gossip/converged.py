"""Initialize thousands of gossip state machines as a converged cluster, sharing identical data between them.

Every node has a table of all other nodes, so total memory grows quadratically with the cluster size. To reduce it,
immutable values are shared between all tables, and a node's published state is copied only when it changes. The result
is the same as that of `Gossip.adopt` followed by a full state exchange, in a fraction of the time and memory.
"""

from collections.abc import Sequence

from cluster import Gossip
from cluster.gossip.core import Core
from cluster.gossip.membership import MemberEntry, MemberTable
from cluster.gossip.state import Buckets, StateStore
from cluster.gossip.wire import Entry as StateEntry
from cluster.gossip.wire import Status


class _SharedStore(StateStore):
    """A copy-on-write state store that starts with the state that all nodes share."""

    def __init__(self, common: StateStore) -> None:
        self._owners = common._owners.copy()
        self._copied: set[str] = set()

    def write(self, name: str, boot_epoch: int, key: str, value: bytes | None) -> StateEntry | None:
        self._copy(name)
        return super().write(name, boot_epoch, key, value)

    def merge(self, name: str, boot_epoch: int, entries: tuple[StateEntry, ...]) -> list[StateEntry]:
        self._copy(name)
        return super().merge(name, boot_epoch, entries)

    def _copy(self, name: str) -> None:
        common = self._owners.get(name)
        if name in self._copied or common is None:
            return
        local = self._owners[name] = type(common)(common.boot_epoch)
        local.entries = common.entries.copy()
        local.digest = common.digest
        self._copied.add(name)


class _ClusterTemplate:
    """The membership table and state of an outside observer, used as a template for each node's own table."""

    def __init__(self, cores: Sequence[Core]) -> None:
        self.table = MemberTable("")
        self.state = StateStore()
        self.digests = Buckets()
        for core in cores:
            self.table.put(MemberEntry(core.alive, Status.ALIVE, core.now_s))
            self.state.merge(core.identity.name, core.identity.boot_epoch, core.store.entries(core.identity.name))
            self.digests.put(core.short_id, core.buckets.get(core.short_id))
        self.rows = self.table.live
        self.names = list(self.table._entries)
        self.sessions = list(self.table._by_session)
        self.addresses = list(self.table._by_address)

    def table_of(self, core: Core) -> MemberTable:
        """Return a node's membership table, with its own copies of the rows and without the node itself."""
        local = self.table._entries[core.identity.name]
        table = MemberTable(core.identity.name)
        rows = [_copy(row) for row in self.rows]
        table._entries = _index(self.names, rows, local.position)
        table._by_session = _index(self.sessions, rows, local.position)
        table._by_address = _index(self.addresses, rows, local.position)
        del rows[local.position]
        for position, row in enumerate(rows):
            row.position = position
        table.live = rows
        table._by_id = self.table._by_id.copy()
        del table._by_id[local.short_id]
        table._ring = [key for key in self.table._ring if key is not local.ring_key]
        return table

    def copy_digests(self) -> Buckets:
        """Return a copy of the digests, which are the same on all nodes."""
        copy = Buckets()
        copy._digests = self.digests._digests.copy()
        copy._buckets = self.digests._buckets.copy()
        copy.root = self.digests.root
        return copy


def converge(machines: Sequence[Gossip]) -> None:
    """Give newly started state machines full knowledge of each other and of their published state."""
    cores = [machine._core for machine in machines]
    template = _ClusterTemplate(cores)
    for core in cores:
        core.table = template.table_of(core)
        core.store = _SharedStore(template.state)
        core.buckets = template.copy_digests()
        core.changed_s = core.now_s


def _index[Key](keys: Sequence[Key], rows: Sequence[MemberEntry], without: int) -> dict[Key, MemberEntry]:
    entries = dict(zip(keys, rows, strict=True))
    del entries[keys[without]]
    return entries


def _copy(row: MemberEntry) -> MemberEntry:
    copy = MemberEntry.__new__(MemberEntry)
    copy.alive = row.alive
    copy.status = row.status
    copy.since_s = row.since_s
    copy.short_id = row.short_id
    copy.ring_key = row.ring_key
    copy.suspicion = None
    copy.digest = row.digest
    return copy
