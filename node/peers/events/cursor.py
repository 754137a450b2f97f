"""A reader's position in every node's events, encoded as a short string that any node can resume from.

Each node numbers its events by its own clock, and there is no global order. A cursor is therefore one position per
node.

Most of those can share one number. If a reader has all of a node's events up to `until` and the latest is at `last`,
any position between the two is equivalent. Nodes that the common position does not fit are appended as pairs of name
and offset: `1766500000123456.n3.-2500000`.
"""

import re

import msgspec

from node.base.errors import InvalidValue

TEXT_LENGTH_MAX = 60_000
LAG_MAX_US = 30_000_000
"""Nodes that lag this far behind the median are listed separately, so that they do not hold back the common
position.
"""
_TEXT = re.compile(r"(\d{1,18})((?:\.[a-z0-9-]{1,63}\.-?\d{1,18})*)", re.ASCII)


class _NodePosition(msgspec.Struct):
    last: int
    until: int


class Cursor:
    """One reader's position. `base` applies to all nodes that are not listed."""

    def __init__(self, base: int = 0) -> None:
        self._base = base
        self._nodes: dict[str, _NodePosition] = {}

    @classmethod
    def parse(cls, text: str) -> Cursor:
        """Parse the output of `str(cursor)`. Raises InvalidValue if it is malformed."""
        match = _TEXT.fullmatch(text) if len(text) <= TEXT_LENGTH_MAX else None
        if match is None:
            raise InvalidValue("after", text[:80], "Use a cursor from an earlier response.")
        base, node_offsets = match.groups()
        cursor = cls(int(base))
        words = node_offsets.split(".")[1:]
        for name, offset in zip(words[::2], words[1::2], strict=True):
            cursor.mark_read(name, max(0, cursor._base + int(offset)))
        return cursor

    def position(self, node: str) -> int:
        """Return the position up to which the reader has all events of a node."""
        return self._nodes[node].until if node in self._nodes else self._base

    def mark_read(self, node: str, position: int) -> None:
        self._nodes[node] = _NodePosition(position, position)

    def complete(self, node: str, until: int) -> None:
        """Record that a node has no further events for the reader up to `until`."""
        node_position = self._nodes.setdefault(node, _NodePosition(self._base, self._base))
        node_position.until = max(node_position.until, until)

    def __str__(self) -> str:
        ends = sorted(node.until for node in self._nodes.values()) or [self._base]
        median = ends[len(ends) // 2]
        base = next(end for end in ends if end > median - LAG_MAX_US)
        listed = (
            f".{name}.{position.until - base}"
            for name, position in sorted(self._nodes.items())
            if not position.last <= base <= position.until
        )
        return f"{base}{''.join(listed)}"
