"""What a runtime says of its containers: how one ended, what it uses, what it wrote, and how to get inside.

A container's name is given by the caller and is all that a runtime knows of whom it serves.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from node.containers.runtime.spec import ContainerSpec

Stream = Literal["stdout", "stderr"]
STREAMS: tuple[Stream, ...] = ("stdout", "stderr")
SignalTarget = Literal["all", "command", "steps"]
SIGNAL_TARGETS: tuple[SignalTarget, ...] = ("all", "command", "steps")
"""Whom a signal is for: everything inside, the container's command alone, or what that started; where it started
some of it by `srun`, only that. By their place: the supervisor's own words."""


@dataclass(frozen=True, slots=True)
class AttachCommand:
    """How to run something inside a container that runs: as a child of the agent, on the agent's host."""

    command: tuple[str, ...]
    """The words to put before the command that is to run inside."""
    files: tuple[str, ...]
    """The words to put before `get PATH` or `put PATH`, which write a tar of files to stdout or read one from stdin
    (node/containers/runtime/copy_files.py)."""
    env: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Exit:
    """How a container ended."""

    exit_code: int | None = None
    """As a shell returns it: 128 + n after signal n. None: the command never ran, or its end was not recorded."""
    signal: int | None = None
    oom_killed: bool = False
    """A process was killed because the container reached its own memory limit."""
    killed_for_others: bool = False
    """A process was killed because the node had no memory left, not because of the container's own limit."""
    timed_out: bool = False
    """The supervisor stopped it at the end of its time limit."""
    lease_expired: bool = False
    memory_peak_bytes: int = 0
    cpu_ns: int = 0
    started_unix_s: float | None = None
    ended_unix_s: float = 0.0
    error: str | None = None
    """Why it never started, or why its exit is not known, for operators."""
    written: tuple[int, int] | None = None
    """Bytes of stdout and stderr, including dropped ones; None: not counted."""

    @property
    def ran_s(self) -> float:
        return max(0.0, self.ended_unix_s - self.started_unix_s) if self.started_unix_s is not None else 0.0


@dataclass(frozen=True, slots=True)
class Usage:
    memory_bytes: int
    cpu_ns: int
    pids: int


@dataclass(frozen=True, slots=True)
class RecoveredContainer:
    """What `recover` found under a name. Exactly one of running and exit holds."""

    name: str
    running: bool
    exit: Exit | None = None
    spec: ContainerSpec | None = None
    """None if the agent died before it was written."""
    started_unix_s: float | None = None


@dataclass(frozen=True, slots=True)
class LogChunk:
    """Bytes of a stream. Offsets count from the stream's first byte, whether or not it is still kept."""

    offset: int
    """The offset of the first byte of data. It is higher than the one asked for if output in between was dropped."""
    data: bytes
    size: int
    """The total bytes of the stream so far. offset + len(data) == size means that the reader has caught up."""
    refused: bool = field(default=False, compare=False)
    """Whether the output missing before `offset` was lost to a full disk; else it was dropped for newer output."""


COPY_HELPER = Path(__file__).with_name("copy_files.py")
