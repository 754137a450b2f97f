"""A reader's position in the events of every node, as a short text that any node can go on from.

Each node numbers its own events, by its own clock, and nobody orders them all. So the truth is one position a node.
Most of them can be told as one: a reader who has all events of a node up to `until`, the last of them at `last`, stands
just as well at any position between the two. What one common position does not fit is listed beside it, in turns of
name and distance: `1766500000123456.n3.-2500000`.
"""

from __future__ import annotations

import re

import msgspec

from node.base.errors import InvalidValue

TEXT_LENGTH_MAX = 60_000
LAG_MAX_US = 30_000_000
"""Nodes this far behind most others are listed, rather than have the common position wait for them."""
_TEXT = re.compile(r"(\d{1,18})((?:\.[a-z0-9-]{1,63}\.-?\d{1,18})*)", re.ASCII)


class _NodePosition(msgspec.Struct):
    last: int
    until: int


class Cursor:
    """One reader's position. `base`: the position for all nodes that are not listed."""

    def __init__(self, base: int = 0) -> None:
        self._base = base
        self._nodes: dict[str, _NodePosition] = {}

    @classmethod
    def parse(cls, text: str) -> Cursor:
        """Read what `str` wrote; InvalidValue."""
        match = _TEXT.fullmatch(text) if len(text) <= TEXT_LENGTH_MAX else None
        if match is None:
            raise InvalidValue("after", text[:80], "Use a cursor from an earlier response.")
        cursor = cls(int(match[1]))
        words = match[2].split(".")[1:]
        for name, distance in zip(words[::2], words[1::2], strict=True):
            cursor.mark_read(name, max(0, cursor._base + int(distance)))
        return cursor

    def position(self, node: str) -> int:
        """Return the position up to which he has all events of a node."""
        return self._nodes[node].until if node in self._nodes else self._base

    def mark_read(self, node: str, position: int) -> None:
        self._nodes[node] = _NodePosition(position, position)

    def complete(self, node: str, until: int) -> None:
        """There is nothing more for him up to this position."""
        node_position = self._nodes.setdefault(node, _NodePosition(self._base, self._base))
        node_position.until = max(node_position.until, until)

    def __str__(self) -> str:
        ends = sorted(each.until for each in self._nodes.values()) or [self._base]
        middle = ends[len(ends) // 2]
        base = next(end for end in ends if end > middle - LAG_MAX_US)
        listed = (
            f".{name}.{each.until - base}"
            for name, each in sorted(self._nodes.items())
            if not each.last <= base <= each.until
        )
        return f"{base}{''.join(listed)}"
