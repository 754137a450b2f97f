"""Read the ledgers of all home nodes from etcd at a single revision, without locking them."""

from collections import defaultdict
from collections.abc import Sequence

from node.ledger.etcd.client import EtcdClient
from node.ledger.etcd.reading import assemble_rows, read_tail, scan
from node.ledger.etcd.transactions import unpack
from node.ledger.protocol import Content
from scheduler.model.actions import Put


async def read_snapshot(etcd: EtcdClient, prefix: str, cluster: str) -> dict[str, Content]:
    """Return the ledgers for which etcd is authoritative, by home node. May raise EtcdError or LedgerCorrupt."""
    keys: defaultdict[str, list[tuple[bytes, bytes]]] = defaultdict(list)
    for path, value in await scan(etcd, f"{prefix.rstrip('/')}/{cluster}/", "homes/"):
        home, _, name = path.removeprefix(b"homes/").partition(b"/")
        keys[home.decode()].append((name, value))
    ledgers = {home: committed_rows(pairs) for home, pairs in keys.items()}
    return {home: rows for home, rows in ledgers.items() if rows is not None}


def committed_rows(pairs: Sequence[tuple[bytes, bytes]]) -> Content | None:
    """Return the rows in one home node's sorted keys, or None if its ledger is stored elsewhere.

    A large commit takes several transactions. If one is under way, it is completed from its staged pieces.
    """
    stored_tail = next((value for name, value in pairs if name == b"tail"), None)
    if stored_tail is None:
        return None
    tail = read_tail(stored_tail)
    if tail.copy:
        return None
    if tail.pending:
        pieces = [value for name, value in pairs if name.startswith(b"pending/")]
        staged = unpack(pieces[: tail.pending])
    else:
        staged = []
    rows, _ = assemble_rows(pairs, skip={(change.table, change.key) for change in staged})
    for change in staged:
        if isinstance(change, Put):
            rows.setdefault(change.table, {})[change.key] = change.value
    return rows
