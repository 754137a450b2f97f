"""Parse CPU amounts, sizes and durations with the rules of `fofoca.quantities`, and format durations."""

from __future__ import annotations

from fofoca import quantities
from node.base.notation.client_parsers import adapted

parse_cpu = adapted(quantities.parse_cpu)
parse_size = adapted(quantities.parse_size)
parse_duration = adapted(quantities.parse_duration)


def format_elapsed(seconds: float) -> str:
    """Format a duration as Slurm does, such as `00:05:03` or `2-03:04:05`."""
    minutes, rest = divmod(max(0, int(seconds)), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    return (f"{days}-" if days else "") + f"{hours:02}:{minutes:02}:{rest:02}"
