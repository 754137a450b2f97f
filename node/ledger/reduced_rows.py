"""Reduce the rows of a backup to the form that the command lines of releases 0.6 and 0.7 decode.

A backup also has the original of each reduced row, and a restore uses only the originals.
"""

from collections.abc import Iterator

import msgspec

from node.ledger.protocol import Content
from node.ledger.row_check import ROW_TYPES
from scheduler.model.actions import Change, Delete, Put
from scheduler.model.reduction import Reducer, Unreadable
from scheduler.model.released_names import RELEASED_NAMES


def reductions(rows: Content) -> Iterator[Change]:
    """Yield a change for each row that those releases cannot decode. The rows must have passed `check_rows`."""
    reducer = Reducer(RELEASED_NAMES)
    for table, kind in ROW_TYPES.items():
        for key, row in rows.get(table, {}).items():
            record = msgspec.msgpack.decode(row)
            try:
                if reducer.reduce(record, kind):
                    yield Put(table, key, msgspec.msgpack.encode(record))
            except Unreadable:
                yield Delete(table, key)
