"""The types that a runtime returns: exits, usage, log chunks, and the commands to enter a container.

A runtime identifies a container only by the name that the caller gave it.
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, Protocol

from node.containers.runtime.spec import ContainerSpec
from node.host.swap import Swap

SignalTarget = Literal["all", "command", "steps", "steps_only"]
SIGNAL_TARGETS: tuple[SignalTarget, ...] = ("all", "command", "steps")
"""The possible targets of a signal: all processes in the container, only its command, or the command's descendants.

If `srun` is running steps, "steps" selects only the steps' tasks. The supervisor identifies a target by its index
in this tuple. "steps_only" is a variant of "steps" that selects nothing if `srun` has started nothing.
"""


@dataclass(frozen=True, slots=True)
class AttachCommand:
    """The command prefixes that run a program in a running container, as a child process of the agent."""

    command: tuple[str, ...]
    """The prefix for a command to run in the container."""
    files: tuple[str, ...]
    """The prefix for `get PATH` or `put PATH`, which write a tar to stdout or read one from stdin (see
    node/containers/runtime/copy_files.py).
    """
    env: tuple[tuple[str, str], ...] = ()
    relay: tuple[str, ...] = ()
    """The prefix for a port number, which connects stdin and stdout to that port (see `relay_port.py`)."""
    refusal: str = ""
    """The reason why `command` would fail now, or "". The other prefixes still work."""


@dataclass(frozen=True, slots=True)
class AttachUser:
    """The identity of a program that is started in a running container, with IDs as seen inside it."""

    uid: int
    gid: int
    groups: tuple[int, ...]
    home: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Exit:
    """The outcome of a container."""

    exit_code: int | None = None
    """The exit code as a shell reports it, which is 128 + n after signal n.

    It is None if the command never ran or its exit was not recorded.
    """
    signal: int | None = None
    oom_killed: bool = False
    """Whether a process was killed because the container reached its memory limit."""
    killed_for_others: bool = False
    """Whether a process was killed because the node ran out of memory, and not because of the container's limit."""
    timed_out: bool = False
    """Whether the supervisor stopped the container at its time limit."""
    lease_expired: bool = False
    node_fault: bool = False
    """Whether the supervisor could not create the container's files or cgroups."""
    launch_failed: bool = False
    """Whether the launcher reported that it did not start the command. The exit code is then the launcher's."""
    memory_peak_bytes: int = 0
    cpu_ns: int = 0
    system_ns: int | None = None
    """The part of `cpu_ns` that was spent in the kernel, or None if it was not measured."""
    started_unix_s: float | None = None
    ended_unix_s: float = 0.0
    error: str | None = None
    """The reason why the container never started or its exit code is unknown, worded for operators."""
    written: tuple[int, int] | None = None
    """The bytes written to stdout and stderr, including dropped bytes, or None if they were not counted."""
    output_lost: bool = False
    """Whether the supervisor has dropped output, or could not write it."""
    result: str = ""
    """The result that the command reported, in the form that supervise_result.h describes, or ""."""

    @property
    def ran_s(self) -> float:
        if self.started_unix_s is None:
            return 0.0
        return max(0.0, self.ended_unix_s - self.started_unix_s)


@dataclass(frozen=True, slots=True)
class Usage:
    """The usage counters of one container."""

    memory_bytes: int
    """The used memory, without reclaimable caches and swap."""
    cpu_ns: int
    pids: int
    waited_ns: int | None = None
    """The time in which a process waited for a core, or None if the kernel does not report it."""
    swapped_bytes: int = 0
    peak_bytes: int = 0
    """The highest `memory_bytes` that the supervisor has recorded, or 0 if it has recorded none."""
    refused_forks: int = 0
    """How often the process limit has prevented a new process or thread."""
    oom_kills: int = 0
    """The number of the task's processes that the kernel has killed for lack of memory."""


@dataclass(frozen=True, slots=True)
class TotalUsage:
    """The usage of all containers together. `cpu_ns` includes containers that have exited."""

    memory_bytes: int
    cpu_ns: int


@dataclass(frozen=True, slots=True)
class RecoveredContainer:
    """A container that `recover` found. Either `running` is true or `exit` is set."""

    name: str
    running: bool
    exit: Exit | None = None
    spec: ContainerSpec | None = None
    """The container's spec, or None if the agent died before writing it."""
    started_unix_s: float | None = None


@dataclass(frozen=True, slots=True)
class LogChunk:
    """A part of an output stream. Offsets count from the stream's first byte, even if that byte is no longer stored."""

    offset: int
    """The offset of the first byte of `data`.

    It is higher than the requested offset if output was dropped in between.
    """
    data: bytes
    size: int
    """The stream's total size so far. The reader has caught up if `offset + len(data) == size`."""
    refused: bool = field(default=False, compare=False)
    """Whether the output missing before `offset` was lost to a full disk, as opposed to dropped for newer output."""


COPY_HELPER = Path(__file__).with_name("copy_files.py")
INPUT_HELPER = Path(__file__).with_name("write_input.py")
RELAY_HELPER = Path(__file__).with_name("relay_port.py")


class Throttler(Protocol):
    """Temporarily restricts running containers when the node is low on memory or CPU. See `CgroupThrottler`."""

    def set_total_limit(self, size_bytes: int, /) -> None: ...
    def used_bytes(self) -> int: ...
    def swap(self) -> Swap: ...
    def needed_bytes(self, name: str) -> int: ...
    def oom_kills(self, name: str) -> int: ...
    def cap(self, spec: ContainerSpec, size_bytes: int, *, firm: bool) -> None: ...
    def swap_out(self, name: str) -> None: ...
    def exceeds_limit(self, spec: ContainerSpec) -> bool: ...
    def enforce_limit(self, spec: ContainerSpec) -> None: ...
    def scale_weight(self, spec: ContainerSpec, permille: int) -> None: ...
