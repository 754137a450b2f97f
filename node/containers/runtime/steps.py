"""Build srun.c, which starts a job's steps on its nodes, and read the list of steps that it writes.

The job's user can write to that list. Its content is therefore trusted only for that user's job, and reads are limited
in size.
"""

import os
import platform
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from node.containers.runtime import compiler
from scheduler.model.gpu_usage import GpuUsage

SRUN = compiler.Program("srun", shared=("kept_output.c", "sockets.c", "ulimits.c"))
PMIX_FLAGS = (f"-isystem/usr/lib/{platform.machine()}-linux-gnu/pmix2/include", "-Wl,--no-as-needed", "-lpmix")
PMI_SERVER = compiler.Program(
    "pmi",
    shared=("sockets.c",),
    compilers=("cc",),
    flag_sets=(("-O2", "-s", "-pthread", *compiler.HARDENING, *PMIX_FLAGS),),
)
"""The server for steps with MPI. It is optional, because it needs the OpenPMIx library."""
PMI_PROGRAM = "fofoca-pmi"
PROGRAM = "srun"
FALLBACK_PROGRAM = "fofoca-slurm"
STEPS = "steps"
"""The file name of the list of steps, which is next to the job's script."""
_HEAD = struct.Struct("<IIII")
_STEP = struct.Struct("<IIIHHiHxBqqqq56sff128s")
"""The layout of `struct step` in srun_steps.h."""
_TIMED_OUT = 1
_OOM_RULED_OUT = 2
_HAS_DETAILS = 4
_FRACTION_UNIT = 1 / 0xFFFF
STEPS_MAX = 1024
BYTES_MAX = _HEAD.size + STEPS_MAX * _STEP.size


class StepDetails(msgspec.Struct, frozen=True, array_like=True):
    """Further usage of a finished step. `StepDetailsDocument` describes the fields. `peak_node` is an index."""

    system_s: float
    mean_peak_bytes: int
    peak_node: int
    read_bytes: int
    written_bytes: int


class JobStep(msgspec.Struct, frozen=True, array_like=True):
    """One step of a job. `nodes` holds indexes into the job's node list. `ended_unix_s` is 0 while the step runs."""

    id: int
    name: str
    tasks: int
    nodes: tuple[int, ...]
    code: int
    started_unix_s: float
    ended_unix_s: float
    cpu_s: float = 0.0
    peak_bytes: int = 0
    time_limit_s: int = 0
    """The step's own limit while it runs, or 0."""
    timed_out: bool = False
    oom_ruled_out: bool = False
    details: StepDetails | None = None


class TaskSteps(msgspec.Struct, frozen=True, array_like=True):
    """The steps of a container, and the container's total usage while it is running."""

    steps: tuple[JobStep, ...] = ()
    cpu_s: float = 0.0
    memory_bytes: int = 0
    gpu: GpuUsage | None = None


def build(cache: Path) -> Path | None:
    """Return the program's path, or None if no compiler works. The first call blocks for about a second."""
    return compiler.ensure_compiled(SRUN, cache)


def read(path: Path) -> tuple[JobStep, ...]:
    with suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        with open(descriptor, "rb") as file:
            return tuple(sorted(_steps(file.read(BYTES_MAX)), key=lambda step: step.id))
    return ()


def _steps(content: bytes) -> Iterator[JobStep]:
    complete_bytes = (len(content) - _HEAD.size) // _STEP.size * _STEP.size
    for fields in _STEP.iter_unpack(content[_HEAD.size : _HEAD.size + max(0, complete_bytes)]):
        id_, is_running, tasks, system_cpu, mean_peak, code, peak_node, flags, *rest = fields
        started_ms, ended_ms, cpu_ms, peak_kb, name, read_bytes, written_bytes, node_bitmap = rest
        if started_ms <= 0:
            continue
        cpu_s = max(0, cpu_ms) / 1000
        peak_bytes = _byte_count(peak_kb << 10)
        details = None
        if flags & _HAS_DETAILS:
            details = StepDetails(
                system_s=round(cpu_s * system_cpu * _FRACTION_UNIT, 3),
                mean_peak_bytes=round(peak_bytes * mean_peak * _FRACTION_UNIT),
                peak_node=peak_node,
                read_bytes=_byte_count(read_bytes),
                written_bytes=_byte_count(written_bytes),
            )
        yield JobStep(
            id=id_,
            name=name.split(b"\0")[0].decode("utf-8", "replace"),
            tasks=tasks,
            nodes=tuple(index for index in range(8 * len(node_bitmap)) if node_bitmap[index // 8] >> index % 8 & 1),
            code=code,
            started_unix_s=started_ms / 1000,
            ended_unix_s=0.0 if is_running else ended_ms / 1000,
            cpu_s=cpu_s,
            peak_bytes=peak_bytes,
            time_limit_s=ended_ms & 0xFFFFFFFF if is_running else 0,  # The two fields share their bytes.
            timed_out=bool(flags & _TIMED_OUT),
            oom_ruled_out=bool(flags & _OOM_RULED_OUT),
            details=details,
        )


def _byte_count(number: float) -> int:
    """Return a size that can be encoded, whatever the job has written to its list."""
    return int(number) if 0 < number < 1 << 62 else 0
