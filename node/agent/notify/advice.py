"""Suggest smaller resource requests based on a job's actual usage.

`fofoca job`, `seff` and notification emails show the suggestions. The input is API documents. Nothing is suggested if
the gain would be small.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from scheduler.model.formatting import format_duration, format_size
lazy from scheduler.model.gpu_usage import GpuUsage, combine_measured, from_document

MEMORY_SAVING_MIN = 256 << 20
HEADROOM = 1.25
"""The ratio of the suggested amount to the measured usage."""
LIMIT_S_MIN = 3600.0
GPU_RUN_S_MIN = 60.0
"""A shorter run has too few readings of its GPUs."""
GPU_BUSY_MIN = 0.5
"""The utilization from which a job uses its GPUs well, and would be slowed by sharing them."""
GPU_PART_MIN = 1 << 30

type OptionalGpuUsage = GpuUsage | None
"""A dataclass evaluates its annotations, which would trigger the lazy import."""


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
    gpu: OptionalGpuUsage = None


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
        gpu=gpu_usage_of(*attempts),
    )


def gpu_usage_of(*documents: Mapping[str, Any]) -> GpuUsage | None:
    """Return the combined GPU usage in results or summaries. Commands import msgspec only if there is any."""
    usages = [from_document(document["gpu"]) for document in documents if document.get("gpu")]
    return combine_measured(usages) if usages else None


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
    if usage.gpu is not None and usage.has_success and usage.longest_s >= GPU_RUN_S_MIN:
        gpus = request.get("extra", {}).get("gpu", 0)
        lines += gpu_advice(usage.gpu, gpus, 0 if gpus else request.get("gpu", {}).get("memory_bytes", 0))
    return lines


def gpu_advice(usage: GpuUsage, gpus: int, part_bytes: int) -> list[str]:
    """Return at most one line for tasks that each requested a number of whole `gpus`, or a part of one."""
    busy, peak_bytes = usage.utilization, usage.memory_peak_bytes
    enough_bytes = max(GPU_PART_MIN, (peak_bytes or 0) * HEADROOM)
    is_underused = busy is not None and busy < GPU_BUSY_MIN
    if (gpus or part_bytes) and busy == 0 and peak_bytes == 0:
        return ["did not use its GPUs: check that the program finds them, or request none"]
    if gpus > 1 and is_underused:
        return [f"requested {gpus} GPUs but kept them {busy:.0%} busy: check that the program uses them all"]
    if not peak_bytes:
        return []
    used, option = format_size(peak_bytes), f"--gpu-memory {_as_request(enough_bytes)}"
    if gpus == 1 and is_underused and 2 * enough_bytes <= (usage.size_bytes or 0):
        return [f"requested a whole GPU but kept it {busy:.0%} busy and used {used}: {option} instead would share it"]
    if part_bytes > max(2 * peak_bytes, enough_bytes):
        return [f"requested {format_size(part_bytes)} of GPU memory but used {used}: {option} would be enough"]
    return []


def format_gpu_usage(usage: GpuUsage | None, *, with_energy: bool = True) -> str:
    """Return the known values, such as "85% busy, peak 12G, 250.0 Wh"."""
    if usage is None:
        return ""
    facts = (
        None if usage.utilization is None else f"{usage.utilization:.0%} busy",
        None if usage.memory_peak_bytes is None else f"peak {format_size(usage.memory_peak_bytes)}",
        format_energy(usage.energy_joules) if with_energy and usage.energy_joules is not None else None,
    )
    return ", ".join(filter(None, facts))


def format_energy(joules: float) -> str:
    watt_hours = joules / 3600
    return f"{watt_hours:.1f} Wh" if watt_hours < 1000 else f"{watt_hours / 1000:,.2f} kWh"


def _as_request(size_bytes: float) -> str:
    """Round a size up to a whole number of a unit, because `sbatch --mem` accepts no fractions."""
    mebibytes = math.ceil(size_bytes / (1 << 20))
    if mebibytes % 1024 and mebibytes < 10 * 1024:
        return f"{mebibytes}M"
    return f"{math.ceil(mebibytes / 1024)}G"
