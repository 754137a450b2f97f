"""List the home nodes that have a ledger in etcd, and check whether an agent holds a ledger."""

from __future__ import annotations

from collections.abc import Iterable

from node.ledger.etcd.client import EtcdClient, data, get, text, transact
from node.ledger.etcd.ledger import home_prefix


async def list_homes(etcd: EtcdClient, prefix: str, cluster: str, skip: Iterable[str] = ()) -> list[str]:
    """Return the home nodes that have keys in etcd, except those in `skip`. May raise EtcdError.

    etcd visits every key in a range even if the request has a limit, so the ledgers in `skip` are left out of the
    ranges.
    """
    root = home_prefix(prefix, cluster, "")[:-1].encode()
    homes = []
    start = root
    for end in [*sorted(root + f"{name}/".encode() for name in skip), _after(root)]:
        while start < end:
            request = {"key": text(start), "range_end": text(end), "limit": "1", "keys_only": True}
            rows = (await etcd.call("/v3/kv/range", request)).get("kvs")
            if not rows:
                break
            name = data(rows[0], "key").removeprefix(root).partition(b"/")[0]
            homes.append(name.decode(errors="replace"))
            start = _after(root + name + b"/")
        start = _after(end)
    return homes


async def has_holder(etcd: EtcdClient, home: str) -> bool:
    """Return whether a running agent holds the ledger with the key prefix `home`. May raise EtcdError."""
    _, (alive,) = await transact(etcd, [], [get(f"{home}alive".encode())])
    return alive is not None


def _after(directory: bytes) -> bytes:
    """Return the first key after all keys that start with `directory`, which ends with a slash."""
    return directory[:-1] + b"0"
