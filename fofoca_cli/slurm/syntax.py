"""Parse and format times, memory sizes and signals in Slurm's syntax.

The syntax follows the manual pages of sbatch, squeue and scontrol. Host lists and job IDs are handled in
node/base/notation/.
"""

import re
from collections.abc import Mapping
lazy import signal

from node.base.errors import InvalidValue
lazy from fofoca.job_syntax import normalize_signal

UNLIMITED = frozenset({"unlimited", "infinite", "-1"})

TIME_EXPECTED = "Use minutes, MM:SS, HH:MM:SS, D-HH, D-HH:MM or D-HH:MM:SS."
MEMORY_EXPECTED = "Use a number of megabytes, or a number followed by K, M, G or T."

_DAYS = re.compile(r"(\d{1,9})-(\d{1,9})(?::(\d{1,9}))?(?::(\d{1,9}))?", re.ASCII)
_CLOCK = re.compile(r"(\d{1,9})(?::(\d{1,9}))?(?::(\d{1,9}))?", re.ASCII)
_MEMORY = re.compile(r"(\d{1,18})(?:\.0+)?([kmgt]?)b?", re.ASCII | re.IGNORECASE)
_UNITS = {"k": 10, "": 20, "m": 20, "g": 30, "t": 40}
"""The power of two that each unit stands for."""


def parse_time(text: str, field: str = "time") -> float | None:
    """Parse a duration into seconds, or None for no limit. A bare number means minutes."""
    trimmed = text.strip()
    if trimmed.lower() in UNLIMITED:
        return None
    if match := _DAYS.fullmatch(trimmed):
        days, hours, minutes, seconds = (int(group or 0) for group in match.groups())
        return float(((days * 24 + hours) * 60 + minutes) * 60 + seconds)
    match = _CLOCK.fullmatch(trimmed)
    if match is None:
        raise InvalidValue(field, text, TIME_EXPECTED)
    first, second, third = match.groups()
    if third is not None:  # HH:MM:SS
        return float((int(first) * 60 + int(second)) * 60 + int(third))
    return float(int(first) * 60 + int(second or 0))  # MM or MM:SS


def format_time(seconds: float | None) -> str:
    """Format a duration as `squeue` does: `5:03`, `1:00:00` or `2-03:04:05`."""
    if seconds is None:
        return "UNLIMITED"
    minutes, rest = divmod(max(0, int(seconds)), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days}-{hours:02}:{minutes:02}:{rest:02}"
    if hours:
        return f"{hours}:{minutes:02}:{rest:02}"
    return f"{minutes}:{rest:02}"


def parse_signal(text: str) -> int:
    """Parse a signal such as `USR1`, `SIGUSR1` or `10` into its number."""
    name = normalize_signal(text)
    number: int | None
    if name.isdecimal() and len(name) < 3:
        number = int(name)
    else:
        number = getattr(signal, f"SIG{name}", None)
    if not isinstance(number, int) or not 0 < number < signal.NSIG:
        raise InvalidValue("signal", text, "Use a signal name or number.")
    return int(number)


def format_extras(extra: Mapping[str, int | str]) -> list[str]:
    """Format generic resources such as `gpu:a100:2`. A resource that has types is listed by type only."""
    typed = {name.partition("/")[0] for name in extra if "/" in name}
    return [f"{name.replace('/', ':')}:{count}" for name, count in sorted(extra.items()) if name not in typed]


def parse_memory(text: str, field: str = "mem") -> int:
    """Parse a memory size into bytes. A bare number means megabytes, and 0 means all of a node's memory."""
    match = _MEMORY.fullmatch(text.strip())
    if match is None:
        raise InvalidValue(field, text, MEMORY_EXPECTED)
    number, unit = match.groups()
    return int(number) << _UNITS[unit.lower()]
