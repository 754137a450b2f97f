"""Empty an nftables table for a reload, without deleting it.

The kernel loses packets while it replaces a table, even within one transaction. That is far rarer if the chains and
sets stay and only their contents change.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator

from node.network.netlink import DUMP, NETFILTER, attributes, query_netlink
from node.network.nftables import can_extend_tables
from node.network.set_elements import FAMILY_NUMBERS

_QUERIES = {"set": (10 << 8 | 10, 2), "chain": (10 << 8 | 4, 3), "limit": (10 << 8 | 19, 2)}
"""For each kind of object, the message that lists it and the attribute with its name (linux/netfilter/nf_tables.h)."""
_TABLE_ATTRIBUTE = 1
_ANONYMOUS_PREFIX = "__"


def emptying_script(table: str, definitions: str) -> str:
    """Return the script that must precede `definitions`, or "" if the table cannot be reused. Raises OSError."""
    if not can_extend_tables():
        return ""
    defined_names = set(re.findall(r"[\w-]+", definitions))
    commands = []
    for family in FAMILY_NUMBERS:
        names = {kind: list(_object_names(family, table, kind)) for kind in _QUERIES}
        if not names["chain"]:
            return ""
        commands.append(f"flush table {family} {table}")
        for name in names["set"]:
            kind = "map" if f"map {name} {{" in definitions else "set"
            commands.append(f"flush {kind} {family} {table} {name}")
        for kind in _QUERIES:
            commands += [f"delete {kind} {family} {table} {name}" for name in names[kind] if name not in defined_names]
    return "\n".join(commands)


def _object_names(family: str, table: str, kind: str) -> Iterator[str]:
    message_type, name_attribute = _QUERIES[kind]
    header = struct.pack("=BBH", FAMILY_NUMBERS[family], 0, 0)  # struct nfgenmsg
    for response in query_netlink(NETFILTER, message_type, DUMP, header):
        fields = dict(attributes(response[len(header) :]))
        if fields[_TABLE_ATTRIBUTE].rstrip(b"\0") == table.encode():
            name = fields[name_attribute].rstrip(b"\0").decode()
            if not name.startswith(_ANONYMOUS_PREFIX):
                yield name
