"""Suggests what to ask for next time, from what a job really used. `fofoca job`, `seff` and mails show it.

Works on the API's documents. Says nothing if little would be gained.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from scheduler.model.formatting import format_duration, format_size

MEMORY_SPARED_MIN = 256 << 20
SPARE = 1.25
"""The factor between what was used and what is proposed."""
LIMIT_S_MIN = 3600.0


@dataclass(frozen=True, slots=True)
class Use:
    """What the ended tasks of a job used: the sums of their times, the longest one, and the largest peak of memory."""

    tasks: int
    run_s: float
    cpu_s: float
    peak_bytes: int
    longest_s: float


def use_of(tasks: Sequence[Mapping[str, Any]]) -> Use | None:
    """Return what tasks used, as the API lists them; None if none has ended."""
    ended = [result for task in tasks if (result := task.get("result")) and result["started_unix_s"]]
    if not ended:
        return None
    spans = [max(0.0, each["ended_unix_s"] - each["started_unix_s"]) for each in ended]
    return Use(
        len(ended),
        sum(spans),
        sum(each["cpu_ns"] for each in ended) / 1e9,
        max(each["memory_peak_bytes"] for each in ended),
        max(spans),
    )


def advice(asked: Mapping[str, Any], use: Use) -> list[str]:
    """Return a line for each resource of which far more was asked for than was used."""
    lines = []
    memory, cores = asked.get("memory_bytes", 0), asked.get("cpu_milli", 0) / 1000
    if use.peak_bytes and memory > 2 * use.peak_bytes and memory - use.peak_bytes > MEMORY_SPARED_MIN:
        had, used, enough = map(format_size, (memory, use.peak_bytes, max(64 << 20, int(use.peak_bytes * SPARE))))
        lines.append(f"requested {had} of memory but used {used}: {enough} would be enough")
    busy = use.cpu_s / use.run_s if use.run_s else 0.0
    if cores >= 2 and use.longest_s >= 10 and busy < cores / 2:
        lines.append(
            f"requested {cores:g} cores but used {busy:.1f}: check that the program is configured to use them all"
        )
    limit_s = asked.get("time_limit_s")
    if limit_s and limit_s > LIMIT_S_MIN and use.longest_s * 4 < limit_s:
        had, ran = map(format_duration, (limit_s, use.longest_s))
        lines.append(f"requested a time limit of {had} but ran for {ran}: jobs with shorter limits start sooner")
    return lines
