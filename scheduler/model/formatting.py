"""Formatting helpers for user-facing text: sizes, durations, abbreviated lists and spelling suggestions."""

from collections.abc import Iterable, Sequence
from itertools import islice
lazy import difflib

CANDIDATES_MAX = 1_000
"""The maximum number of candidates for a suggestion. It bounds the CPU time that a typo can cost."""

PREEMPTED_ON = "preempted on"
"""The prefix of a preempted task's reason. The Slurm commands up to release 0.5 recognize preemption by it."""


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return " Did you mean NAME?" for the known word closest to `word`, or "" if none is close."""
    close = difflib.get_close_matches(word, list(islice(known, CANDIDATES_MAX)), n=1)
    return f" Did you mean {close[0]}?" if close else ""


def pluralize(noun: str, count: float) -> str:
    """Return a regular noun in the form that follows `count`."""
    return noun if count == 1 else f"{noun}s"


def format_count(count: int, noun: str) -> str:
    """Format a number and a regular noun, such as `1 node` or `2 nodes`."""
    return f"{count} {pluralize(noun, count)}"


def abbreviate_list(names: Sequence[str], count: int) -> str:
    """Join the first `count` names and add the number of omitted names, as in `n1, n2 and 7 more`."""
    more = f" and {len(names) - count} more" if len(names) > count else ""
    return ", ".join(names[:count]) + more


def format_size(size_bytes: int) -> str:
    """Format a size with at most one decimal, such as `64M` or `1.5G`.

    The result is rounded, so do not parse it back.
    """
    size = float(size_bytes)
    for unit in ("", "K", "M", "G", "T"):
        if abs(size) < 1024:
            return f"{size:.1f}".removesuffix(".0") + unit
        size /= 1024
    return f"{size:.1f}".removesuffix(".0") + "P"


def format_duration(seconds: float) -> str:
    """Format a duration in its two largest units, such as `500ms`, `12.3s`, `5m`, `1h30m` or `2d4h`."""
    if seconds < 1:
        return f"{round(seconds * 1000)}ms"
    if seconds < 60:
        return f"{seconds:.1f}".removesuffix(".0") + "s"
    for unit, length, small_unit, small_length in (("d", 86_400, "h", 3600), ("h", 3600, "m", 60), ("m", 60, "s", 1)):
        if seconds >= length:
            large, small = divmod(int(seconds) // small_length, length // small_length)
            return f"{large}{unit}" + (f"{small}{small_unit}" if small else "")
    raise AssertionError(seconds)


def format_elapsed(seconds: float) -> str:
    """Format a duration as Slurm does, such as `00:05:03` or `2-03:04:05`."""
    minutes, rest = divmod(max(0, int(seconds)), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    return (f"{days}-" if days else "") + f"{hours:02}:{minutes:02}:{rest:02}"
