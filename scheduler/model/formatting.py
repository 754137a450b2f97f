"""Pieces of the texts that people read: sizes, spans of time, long lists, and the word that somebody probably meant."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice

CANDIDATES_MAX = 1_000
"""Comparing with more would keep a node busy for a typing error."""

PREEMPTED_ON = "preempted on"
"""The prefix of a preempted task's reason. The Slurm commands recognize preemption by it."""


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return `; did you mean NAME?` for the known word that is most like this one, "" if none is like it."""
    import difflib  # only needed after a typing mistake

    close = difflib.get_close_matches(word, list(islice(known, CANDIDATES_MAX)), n=1)
    return f"; did you mean {close[0]}?" if close else ""


def abbreviate_list(names: Sequence[str], count: int) -> str:
    """Return the first `count` names, and say how many are left out: `n1, n2 and 7 more`."""
    more = f" and {len(names) - count} more" if len(names) > count else ""
    return ", ".join(names[:count]) + more


def format_size(size_bytes: int) -> str:
    """Return a size with one decimal at most: `64M`, `1.5G`; for reading, not for parsing back."""
    size = float(size_bytes)
    for unit in ("", "K", "M", "G", "T"):
        if abs(size) < 1024:
            return f"{size:.1f}".removesuffix(".0") + unit
        size /= 1024
    return f"{size:.1f}".removesuffix(".0") + "P"


def format_duration(seconds: float) -> str:
    """Return a time in its two largest units: `500ms`, `12.3s`, `5m`, `1h30m`, `2d4h`."""
    if seconds < 1:
        return f"{round(seconds * 1000)}ms"
    if seconds < 60:
        return f"{seconds:.1f}".removesuffix(".0") + "s"
    for unit, length, small_unit, small_length in (("d", 86_400, "h", 3600), ("h", 3600, "m", 60), ("m", 60, "s", 1)):
        if seconds >= length:
            large, small = divmod(int(seconds) // small_length, length // small_length)
            return f"{large}{unit}" + (f"{small}{small_unit}" if small else "")
    raise AssertionError(seconds)
