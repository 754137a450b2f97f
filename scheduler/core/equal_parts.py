"""Let the records of similar jobs share their equal parts in memory.

Decoding creates new objects for each job's script, constraints and request, although a backlog has few different ones.
"""

from typing import Any

import msgspec

KNOWN_BYTES_MAX = 2 << 20
ENTRY_BYTES = 500
"""The approximate memory of a known value, in addition to its encoded form."""

_encode = msgspec.msgpack.Encoder().encode


class EqualParts:
    """The recent values of some fields of one type of record. The values must never be changed."""

    def __init__(self, *fields: str) -> None:
        self._fields = fields
        self._known: dict[tuple[str, bytes], Any] = {}
        self._size_bytes = 0

    def share[Record: msgspec.Struct](self, record: Record) -> Record:
        """Return an equal record that reuses the objects of earlier records."""
        if self._size_bytes > KNOWN_BYTES_MAX:
            self._known.clear()
            self._size_bytes = 0
        reused_fields = {}
        for name in self._fields:
            value = getattr(record, name)
            if not value:
                continue
            encoded = _encode(value)  # Some values are not hashable.
            earlier_value = self._known.get((name, encoded))
            if earlier_value is not None:
                reused_fields[name] = earlier_value
            else:
                self._known[name, encoded] = value
                self._size_bytes += ENTRY_BYTES + len(encoded)
        return msgspec.structs.replace(record, **reused_fields)
