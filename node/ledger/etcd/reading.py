"""Read ledgers from etcd, with or without holding their lock.

`ledger.py` writes them, and docs/internals/store.md describes the key layout.
"""

from collections.abc import Container, Iterable, Sequence
from itertools import takewhile

import msgspec

from node.ledger.etcd.client import EtcdClient, after_prefix, data, get, transact
from node.ledger.etcd.transactions import SPLIT, WHOLE, read_part_key, read_row_key
from node.ledger.protocol import Content, LedgerCorrupt

PAGE_ROWS_MIN = 8
PAGE_ROWS_MAX = 1_024
PAGE_BYTES = 4 << 20
_COPY = b" copy"


class Tail(msgspec.Struct, frozen=True):
    """A ledger's transaction count, and the number of staged pieces of a batch that must be completed.

    `copy` means that the authoritative record is elsewhere, and these rows are from a migration in either direction.
    Agents that predate copies cannot parse such a tail and leave the ledger alone.
    """

    sequence: int = 0
    pending: int = 0
    copy: bool = False

    def encoded(self) -> bytes:
        return b"%d %d%s" % (self.sequence, self.pending, _COPY if self.copy else b"")


def read_tail(stored: bytes) -> Tail:
    """Parse a stored tail. Raises LedgerCorrupt if it is malformed."""
    try:
        sequence, pending = map(int, stored.removesuffix(_COPY).split())
    except ValueError:
        raise LedgerCorrupt(f"Cannot parse the tail of the ledger in etcd: {stored!r}.") from None
    return Tail(sequence, pending, stored.endswith(_COPY))


async def read_record(etcd: EtcdClient, prefix: str) -> Content | None:
    """Return a home node's ledger without locking it, or None if it is not in etcd.

    May raise EtcdError or LedgerCorrupt.
    """
    _, (stored,) = await transact(etcd, [], [get(f"{prefix}tail".encode())])
    if stored is None or read_tail(stored).copy:
        return None
    rows, _ = await read_rows(etcd, prefix)
    return rows


async def read_rows(etcd: EtcdClient, prefix: str) -> tuple[Content, set[tuple[str, str]]]:
    """Return all rows under a prefix, and the set of rows that are split. May raise EtcdError or LedgerCorrupt."""
    return assemble_rows(await scan(etcd, prefix, "parts/", "rows/"))  # "pending/" sorts between them


def assemble_rows(
    pairs: Iterable[tuple[bytes, bytes]], skip: Container[tuple[str, str]] = ()
) -> tuple[dict[str, dict[str, bytes]], set[tuple[str, str]]]:
    """Return the rows in a ledger's sorted keys, and the set of rows that are split. The rows in `skip` are omitted."""
    tables: dict[str, dict[str, bytes]] = {}
    parts: dict[tuple[str, str], list[bytes]] = {}
    for name, stored in pairs:
        if name.startswith(b"parts/"):
            parts.setdefault(read_part_key(name), []).append(stored)
        elif name.startswith(b"rows/"):
            row = read_row_key(name)
            if row not in skip:
                table, key = row
                tables.setdefault(table, {})[key] = _assemble_value(name, stored, parts.get(row, []))
    return tables, set(parts)


async def scan(etcd: EtcdClient, home: str, directory: str, last: str = "") -> list[tuple[bytes, bytes]]:
    """Return the keys and values under `directory`, or from it through the directory `last`, at a single revision.

    The prefix `home` is removed from the keys. May raise EtcdError.

    etcd visits all keys in a request's range, whatever its limit. Reading each page from the whole remaining range
    would take quadratic time. A page is therefore read from the keys that start like those of the previous page.
    """
    prefix = home.encode()
    key = prefix + directory.encode()
    end = after_prefix(prefix + (last or directory).encode())
    pairs: list[tuple[bytes, bytes]] = []
    revision = "0"  # etcd reads this as its newest revision
    page_rows = PAGE_ROWS_MIN
    page_prefix = b""
    while key < end:
        page_end = min(end, after_prefix(page_prefix) or end)
        if key < page_end:
            request = {"key": key, "range_end": page_end, "limit": str(page_rows), "revision": revision}
            response = await etcd.call("/v3/kv/range", request)
            if revision == "0":  # A later page's header has the newest revision, not the one that was read.
                revision = response["header"]["revision"]
            page = [(data(row, "key"), data(row, "value")) for row in response.get("kvs", ())]
            pairs += [(name.removeprefix(prefix), value) for name, value in page]
            if response.get("more"):
                first_key, _ = page[0]
                last_key, _ = page[-1]
                key = last_key + b"\0"
                page_prefix = _common_prefix(first_key, last_key)
                size_bytes = sum(len(value) for _, value in page)
                if size_bytes < PAGE_BYTES // 2:
                    page_rows = min(PAGE_ROWS_MAX, page_rows * 2)
                else:
                    page_rows = max(1, page_rows // 2)
                continue
        key = max(key, page_end)
        page_prefix = page_prefix[:-1]  # No key with this prefix is left, so widen the range.
    return pairs


def _common_prefix(first: bytes, second: bytes) -> bytes:
    return bytes(byte for byte, _ in takewhile(lambda pair: pair[0] == pair[1], zip(first, second, strict=False)))


def _assemble_value(name: bytes, stored: bytes, parts: Sequence[bytes]) -> bytes:
    kind = stored[:1]
    rest = stored[1:]
    if kind == WHOLE:
        return rest
    if kind != SPLIT or rest != b"%d" % len(parts):
        raise LedgerCorrupt(f"Cannot read row {name.decode(errors='replace')} of the ledger in etcd.")
    return b"".join(parts)
