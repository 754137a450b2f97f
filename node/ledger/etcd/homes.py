"""List the home nodes that have a ledger in etcd, and check whether an agent holds a ledger."""

from collections.abc import Iterable

from node.ledger.etcd.client import EtcdClient, after_prefix, data, get, transact
from node.ledger.etcd.ledger import home_prefix
from node.ledger.etcd.transactions import OPERATIONS_MAX


async def list_homes(etcd: EtcdClient, prefix: str, cluster: str, skip: Iterable[str] = ()) -> list[str]:
    """Return the home nodes that have keys in etcd, except those in `skip`. May raise EtcdError.

    etcd visits every key in a range even if the request has a limit, so the ledgers in `skip` are left out of the
    ranges.
    """
    root = home_prefix(prefix, cluster, home="").removesuffix("/").encode()
    skipped_prefixes = sorted(root + f"{name}/".encode() for name in skip)
    # A gap is a key range that remains to be searched. Its first key names one more home.
    gap_starts = [root, *map(after_prefix, skipped_prefixes)]
    gap_ends = [*skipped_prefixes, after_prefix(root)]
    gaps = list(zip(gap_starts, gap_ends, strict=True))
    homes = []
    while gaps := [(start, end) for start, end in gaps if start < end]:
        batch = gaps[:OPERATIONS_MAX]
        gaps = gaps[OPERATIONS_MAX:]
        reads = [
            {"requestRange": {"key": start, "range_end": end, "limit": "1", "keys_only": True}} for start, end in batch
        ]
        responses = (await etcd.call("/v3/kv/txn", {"success": reads}))["responses"]
        for (_, end), response in zip(batch, responses, strict=True):
            for row in response["response_range"].get("kvs", ()):
                name = data(row, "key").removeprefix(root).partition(b"/")[0]
                homes.append(name.decode(errors="replace"))
                gaps.append((after_prefix(root + name + b"/"), end))
    return sorted(homes)


async def has_holder(etcd: EtcdClient, home: str) -> bool:
    """Return whether a running agent holds the ledger with the key prefix `home`. May raise EtcdError."""
    _, (alive,) = await transact(etcd, [], [get(f"{home}alive".encode())])
    return alive is not None
