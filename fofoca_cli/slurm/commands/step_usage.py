"""Combine the usage that srun_usage.c measures on each node of a step."""

from collections.abc import Sequence
from typing import NamedTuple


class StepUsage(NamedTuple):
    """The usage of some tasks. srun_usage.h describes the fields. A `peak_kb` of 0 means that it is unknown."""

    cpu_ms: int = 0
    system_ms: int = 0
    peak_kb: int = 0
    peak_node: int = 0
    peaks_kb: int = 0
    read_bytes: int = 0
    written_bytes: int = 0

    @classmethod
    def parse(cls, text: str) -> StepUsage:
        """Return the usage in a launcher's report, or an unknown usage if the text is anything else."""
        words = text.split()
        if len(words) != len(cls._fields) or not all(word.isdecimal() for word in words):
            return UNKNOWN_USAGE
        return cls(*map(int, words))


UNKNOWN_USAGE = StepUsage()


def total_usage(parts: Sequence[StepUsage]) -> StepUsage:
    """Return the usage of all parts together."""
    largest = max(parts, key=lambda part: part.peak_kb)
    return largest._replace(
        cpu_ms=sum(part.cpu_ms for part in parts),
        system_ms=sum(part.system_ms for part in parts),
        peaks_kb=sum(part.peaks_kb for part in parts),
        read_bytes=max(part.read_bytes for part in parts),
        written_bytes=max(part.written_bytes for part in parts),
    )
