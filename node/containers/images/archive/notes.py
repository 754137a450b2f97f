"""Collects notes for users about what an import changed or left out, counted by kind, with the first examples."""

from __future__ import annotations

from node.containers.images.archive.entries import format_name

EXAMPLES_MAX = 3


class ImportNotes:
    """Counts by kind; bounded, however much there is to tell."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        self._examples: dict[str, list[str]] = {}

    def add(self, kind: str, name: bytes) -> None:
        """Count one entry of a kind, which is a sentence without its end."""
        self._counts[kind] = self._counts.get(kind, 0) + 1
        examples = self._examples.setdefault(kind, [])
        if len(examples) < EXAMPLES_MAX:
            examples.append(format_name(name))

    def lines(self) -> tuple[str, ...]:
        return tuple(f"{kind}: {', '.join(self._examples[kind])}{self._more_suffix(kind)}" for kind in self._counts)

    def _more_suffix(self, kind: str) -> str:
        more = self._counts[kind] - len(self._examples[kind])
        return f" and {more} more" if more else ""
