"""Add and delete the elements of nftables sets, as a script or directly through netlink.

Every container start and exit changes elements on its node. libnftables reads the host's tables, chains and sets before
each script, which costs many times more than such a change. The messages are defined in linux/netfilter/nf_tables.h.
"""

import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from node.network.netlink import NESTED, NETFILTER, attribute, message, raise_reported_error

ELEMENTS_MAX = 1000
"""The number of elements that fit into one netlink attribute, whose length has 16 bits."""
FAMILY_NUMBERS = {"inet": 1, "bridge": 7}
_SUBSYSTEM = 10
_BATCH_BEGIN = 16
_BATCH_END = 17
_ADD = _SUBSYSTEM << 8 | 12
_DELETE = _SUBSYSTEM << 8 | 14
_TABLE = 1
_SET = 2
_ELEMENTS = 3
_KEY = 1
_DATA = 2
_LIST_ITEM = _VALUE = 1


class Value(NamedTuple):
    """A value in nft's syntax and in the kernel's format, which is padded to a multiple of four bytes."""

    text: str
    packed: bytes

    @classmethod
    def address(cls, address: str) -> Value:
        return cls(address, socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address))

    @classmethod
    def mark(cls, mark: int) -> Value:
        return cls(str(mark), struct.pack("=I", mark))

    @classmethod
    def priority(cls, priority: int) -> Value:
        return cls(f"{priority >> 16:x}:{priority & 0xFFFF:x}", struct.pack("=I", priority))

    @classmethod
    def interface(cls, name: str) -> Value:
        return cls(f'"{name}"', struct.pack("16s", name.encode()))

    @classmethod
    def mac(cls, mac: str) -> Value:
        return cls(mac, struct.pack("8s", bytes.fromhex(mac.replace(":", ""))))

    def concatenate(self, other: Value) -> Value:
        return Value(f"{self.text} . {other.text}", self.packed + other.packed)


class Element(NamedTuple):
    """An element of a set or, with `data`, of a map."""

    family: str
    set_name: str
    key: Value
    data: Value | None = None

    def command(self, action: str, table: str) -> str:
        """Return the nft command that performs `action`, which is "add" or "delete"."""
        content = self.key.text if self.data is None else f"{self.key.text} : {self.data.text}"
        return f"{action} element {self.family} {table} {self.set_name} {{ {content} }}"


class ElementChange(NamedTuple):
    """An atomic change of the sets in the tables of one name. The deletions come first."""

    table: str
    deleted: Sequence[Element] = ()
    added: Sequence[Element] = ()

    def __str__(self) -> str:
        """Return the change as a script."""
        lines = [element.command("delete", self.table) for element in self.deleted]
        lines += [element.command("add", self.table) for element in self.added]
        return "\n".join(lines)

    @property
    def size(self) -> int:
        return len(self.deleted) + len(self.added)


class ElementWriter:
    """Sends changes to the kernel. The socket stays open, because closing it waits until deleted elements are freed."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None

    def __del__(self) -> None:
        self._close()

    def apply(self, change: ElementChange) -> None:
        """Apply a change of at most ELEMENTS_MAX elements. Raises OSError, in which case nothing has changed."""
        if self._socket is None:
            self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER)
        try:
            self._socket.send(_encode_batch(change))
            raise_reported_error(self._socket)
        except OSError:
            self._close()  # The batch may have further errors.
            raise

    def _close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def batch(messages: Iterable[bytes]) -> bytes:
    """Return nftables messages as one transaction."""
    subsystem = struct.pack("!BBH", 0, 0, _SUBSYSTEM)
    return b"".join([message(_BATCH_BEGIN, subsystem), *messages, message(_BATCH_END, subsystem)])


def _encode_batch(change: ElementChange) -> bytes:
    deletions = _set_messages(_DELETE, change.table, change.deleted)
    additions = _set_messages(_ADD, change.table, change.added)
    return batch([*deletions, *additions])


def _set_messages(kind: int, table: str, elements: Iterable[Element]) -> Iterator[bytes]:
    """Yield one message for each affected set."""
    by_set: dict[tuple[str, str], list[bytes]] = {}
    for element in elements:
        item = attribute(_KEY | NESTED, attribute(_VALUE, element.key.packed))
        if element.data is not None and kind == _ADD:
            item += attribute(_DATA | NESTED, attribute(_VALUE, element.data.packed))
        by_set.setdefault((element.family, element.set_name), []).append(attribute(_LIST_ITEM | NESTED, item))
    for (family, set_name), items in by_set.items():
        body = struct.pack("!BBH", FAMILY_NUMBERS[family], 0, 0)
        body += attribute(_TABLE, f"{table}\0".encode()) + attribute(_SET, f"{set_name}\0".encode())
        yield message(kind, body + attribute(_ELEMENTS | NESTED, b"".join(items)))
