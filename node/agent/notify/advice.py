"""Suggest smaller resource requests based on a job's actual usage.

`fofoca job`, `seff` and notification emails show the suggestions. The input is API documents. Nothing is suggested if
the gain would be small.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from scheduler.model.formatting import format_duration, format_size

MEMORY_SAVING_MIN = 256 << 20
HEADROOM = 1.25
"""The ratio of the suggested amount to the measured usage."""
LIMIT_S_MIN = 3600.0


@dataclass(frozen=True, slots=True)
class JobUsage:
    """The usage of a job's finished tasks: total run time, total CPU time, highest memory peak and longest run time."""

    tasks: int
    run_s: float
    cpu_s: float
    peak_bytes: int
    longest_s: float
    has_success: bool
    """Whether a task ran to completion. Otherwise the run times do not show how much time the job needs."""


def summarize_usage(tasks: Sequence[Mapping[str, Any]]) -> JobUsage | None:
    """Summarize the usage in task documents, or return None if no task has finished."""
    results = (task.get("result") for task in tasks)
    attempts = [result for result in results if result and result["started_unix_s"]]
    if not attempts:
        return None
    run_times_s = [
        max(0.0, attempt["ended_unix_s"] - attempt["started_unix_s"] - attempt.get("frozen_s", 0))
        for attempt in attempts
    ]
    return JobUsage(
        tasks=len(attempts),
        run_s=sum(run_times_s),
        cpu_s=sum(attempt["cpu_ns"] for attempt in attempts) / 1e9,
        peak_bytes=max(attempt["memory_peak_bytes"] for attempt in attempts),
        longest_s=max(run_times_s),
        has_success=any(task["state"] == "succeeded" for task in tasks),
    )


def advice(request: Mapping[str, Any], usage: JobUsage) -> list[str]:
    """Return one line for each resource whose request far exceeded its usage."""
    lines = []
    memory = request.get("memory_bytes", 0)
    cores = request.get("cpu_milli", 0) / 1000
    if usage.peak_bytes and memory > 2 * usage.peak_bytes and memory - usage.peak_bytes > MEMORY_SAVING_MIN:
        requested, used = map(format_size, (memory, usage.peak_bytes))
        enough = _as_request(max(64 << 20, usage.peak_bytes * HEADROOM))
        lines.append(f"requested {requested} of memory but used {used}: {enough} would be enough")
    used_cores = usage.cpu_s / usage.run_s if usage.run_s else 0.0
    if cores >= 2 and usage.longest_s >= 10 and used_cores < cores / 2:
        lines.append(
            f"requested {cores:g} cores but used {used_cores:.1f}: check that the program is configured to use them all"
        )
    limit_s = request.get("time_limit_s")
    if usage.has_success and limit_s and limit_s > LIMIT_S_MIN and usage.longest_s * 4 < limit_s:
        requested, ran = map(format_duration, (limit_s, usage.longest_s))
        lines.append(f"requested a time limit of {requested} but ran for {ran}: jobs with shorter limits start sooner")
    return lines


def _as_request(size_bytes: float) -> str:
    """Round a size up to a whole number of a unit, because `sbatch --mem` accepts no fractions."""
    mebibytes = math.ceil(size_bytes / (1 << 20))
    if mebibytes % 1024 and mebibytes < 10 * 1024:
        return f"{mebibytes}M"
    return f"{math.ceil(mebibytes / 1024)}G"
