"""Parse CPU amounts, sizes and durations with the rules of `fofoca.quantities`, and format durations."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from fofoca import quantities
from fofoca.errors import InvalidArgument
from node.base.errors import InvalidValue

Amount = TypeVar("Amount")


def parse_cpu(text: str, field: str = "cpu") -> int:
    """Parse a CPU amount into millicores. Raises InvalidValue."""
    return _parse(quantities.parse_cpu, text, field)


def parse_size(text: str, field: str = "memory") -> int:
    """Parse a size into bytes. Raises InvalidValue."""
    return _parse(quantities.parse_size, text, field)


def parse_duration(text: str, field: str = "time") -> float:
    """Parse a duration into seconds. Raises InvalidValue."""
    return _parse(quantities.parse_duration, text, field)


def _parse(parser: Callable[[str, str], Amount], text: str, field: str) -> Amount:
    try:
        return parser(text, field)
    except InvalidArgument as error:
        raise InvalidValue(error.field, error.value, error.expected) from None


def format_elapsed(seconds: float) -> str:
    """Format a duration as Slurm does, such as `00:05:03` or `2-03:04:05`."""
    minutes, rest = divmod(max(0, int(seconds)), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    return (f"{days}-" if days else "") + f"{hours:02}:{minutes:02}:{rest:02}"
