"""Collect notes for the user about entries that an import changed or skipped."""

from __future__ import annotations

from node.containers.images.archive.entries import format_name

EXAMPLES_MAX = 3


class ImportNotes:
    """A count and the first few example paths for each kind of note.

    Memory use does not grow with the number of entries.
    """

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        self._examples: dict[str, list[str]] = {}

    def add(self, kind: str, name: bytes) -> None:
        """Count an entry under `kind`, a phrase that the example paths follow in the note."""
        self._counts[kind] = self._counts.get(kind, 0) + 1
        examples = self._examples.setdefault(kind, [])
        if len(examples) < EXAMPLES_MAX:
            examples.append(format_name(name))

    def lines(self) -> tuple[str, ...]:
        return tuple(f"{kind}: {', '.join(self._examples[kind])}{self._more_suffix(kind)}" for kind in self._counts)

    def _more_suffix(self, kind: str) -> str:
        more = self._counts[kind] - len(self._examples[kind])
        return f" and {more} more" if more else ""
